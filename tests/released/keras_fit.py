"""An example Keras script that earlier releases back up and the current version resumes. Needs dfcc36a8 or later.

Keras fixes its backend when it is imported, so test_keras.py runs this module in a process of its own. It resumes the
backup in the working folder, and prints what it has found as JSON.
"""

import json
from typing import Any

import keras
import numpy as np

import gossip.keras
from tests.released.archives import ANY_PORT
from tests.released.signatures import module_changes

EPOCHS, STEPS_PER_EPOCH = 10, 4
INPUTS = np.random.default_rng(0).normal(size=(4 * STEPS_PER_EPOCH, 3)).astype(np.float32)


class Fit:
    """A linear regression with Adam, which keeps its backup and its run folder in keras/."""

    def __init__(self) -> None:
        self.model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, kernel_initializer="zeros")])
        self.model.compile(keras.optimizers.Adam(0.02), "mse")
        self.member = gossip.keras.callback(steps=EPOCHS * STEPS_PER_EPOCH, listen=ANY_PORT, folder="keras/run")

    def run(self, **hooks: Any) -> None:
        """`hooks` are arguments of a LambdaCallback, which is called after the others."""
        others = keras.callbacks.BackupAndRestore("keras/backup"), keras.callbacks.LambdaCallback(**hooks)
        self.model.fit(INPUTS, INPUTS.sum(1), batch_size=4, epochs=EPOCHS, verbose=0, callbacks=[self.member, *others])

    def state(self) -> dict[str, Any]:
        swarm = self.member.swarm
        return {
            "swarm_id": swarm.saved().swarm.swarm_id,
            "steps": swarm.saved().steps,
            "progress": swarm.progress,
            "weights": [weights.tolist() for weights in self.model.get_weights()],
        }


def resume() -> dict[str, Any]:
    fit, states = Fit(), []
    fit.run(on_train_begin=lambda logs: states.append(fit.state()))
    return {"start": states[0], "final_iterations": int(fit.model.optimizer.iterations.numpy())}


if __name__ == "__main__":
    print(json.dumps(resume() | {"interface_changes": module_changes("gossip.keras")}))
