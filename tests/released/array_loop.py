"""Example NumPy and JAX training loops that earlier releases save and the current version resumes."""

from typing import Any

import numpy as np

import gossip.arrays
from tests.released.archives import ANY_PORT

SAME = {"target": "sum"}
INPUTS = np.random.default_rng(0).normal(size=(16, 3)).astype(np.float32)


class NumpyLoop:
    """A linear regression whose parameters are nested containers, with each width of float and a local integer."""

    def __init__(self) -> None:
        self.params: Any = {
            "layers": [(np.zeros(3, np.float32), np.zeros(1, np.float64))],
            "norm": {"mean": np.zeros(3, np.float16), "var": np.ones(3, np.float16)},
            "version": 7,
        }

    def join(self, member: Any = None, **options: Any) -> Any:
        self.swarm = gossip.arrays.join(self.params, member, listen=ANY_PORT, same=SAME, samples=len(INPUTS), **options)
        self.params = self.swarm.params
        return self.swarm

    def stepped(self, params: Any) -> Any:
        ((weight, bias),) = params["layers"]
        errors = INPUTS @ weight + bias - INPUTS.sum(1)
        layer = (weight - 0.02 * errors @ INPUTS / len(INPUTS)).astype(weight.dtype), bias - 0.02 * errors.mean()
        norm = params["norm"] | {"mean": 0.9 * params["norm"]["mean"] + 0.1}
        return params | {"layers": [layer], "norm": norm}

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.params = self.swarm.step(self.stepped(self.params))

    def load(self, path: str) -> Any:
        self.params, member = gossip.arrays.load(path, self.params)
        return member

    def state(self) -> dict[str, Any]:
        ((weight, bias),) = self.params["layers"]
        arrays = {"weight": weight, "bias": bias, **self.params["norm"]}
        return {name: [str(array.dtype), array.tolist()] for name, array in arrays.items()}


class JaxLoop(NumpyLoop):
    """The same regression with JAX's arrays. Its statistics are bfloat16, which NumPy's files cannot hold."""

    def __init__(self) -> None:
        import jax.numpy as jnp

        self.params = {
            "layers": [(jnp.zeros(3), jnp.zeros(1))],
            "norm": {"mean": jnp.zeros(3, jnp.bfloat16), "var": jnp.ones(3, jnp.bfloat16)},
            "version": 7,
        }


LOOPS = {"numpy": NumpyLoop, "jax": JaxLoop}


def train_state(value: float) -> Any:
    """Return a tree that holds its optimizer's state, as Flax's TrainState does, with this value in all arrays."""
    return {"params": {"weight": np.full(3, value)}, "opt_state": {"mu": {"weight": np.full(3, value)}}, "step": 0}


def simulate(folder: str) -> Any:
    """Simulate two members of the regression, as the help of 0.7.0 describes it. Returns the `gossip.Run`."""

    def evaluate(params: Any) -> float:
        ((weight, bias),) = params["layers"]
        return float(np.square(INPUTS @ weight + bias - INPUTS.sum(1)).mean())

    def member(number: int) -> Any:
        loop = NumpyLoop()
        return loop.params, lambda params, progress: loop.stepped(params), evaluate

    return gossip.arrays.simulate(member, members=2, steps=200, step_s=0.05, samples=[16, 32], folder=folder)
