"""Has Opacus draw its noise and its Poisson samples from generators that nobody else can reproduce.

All members have the script, and so its seed. Whoever can reproduce the noise can subtract it. Opacus's optimizers and
samplers read their attribute `generator` for each draw, so a property of their classes reaches all of them: also those
that are made later, and a loader that is already being iterated. The program's other random numbers keep their seed.
"""

import functools
import secrets
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any

import numpy as np
import torch

from gossip.util.after_import import call_after_import

# The position of the Mersenne Twister's 624 words within the state of PyTorch's CPU generator.
TWISTER_BYTES = slice(24, 24 + 624 * 8)
CPU = torch.device("cpu")


def seed_secretly() -> None:
    """Seed PyTorch's global generators from the operating system.

    Opacus does not need this in a swarm. It is for noise that you draw yourself; call it once the model is made.
    """
    torch.manual_seed(secrets.randbits(64))
    torch.set_rng_state(secret_generator(CPU).get_state())


def secret_generator(device: torch.device) -> torch.Generator:
    """Return a new generator that the operating system has seeded. Raises RuntimeError if the device has none."""
    generator = torch.Generator(device).manual_seed(secrets.randbits(64))
    if device.type == "cpu":  # it uses only 32 bits of a seed, which could be found by brute force
        state = generator.get_state()
        state.numpy()[TWISTER_BYTES] = np.frombuffer(secrets.token_bytes(624 * 8), np.uint8)
        generator.set_state(state)
    return generator


@functools.cache
def keep_opacus_secret() -> None:
    """Replace Opacus's generators for the rest of this process, now or once the program imports it.

    That outlasts a membership, because steps that are made between two memberships reach the peers too.
    """
    call_after_import("opacus", _replace_generators)


def _replace_generators() -> None:
    samplers = import_module("opacus.utils.uniform_sampler")
    for sampler in samplers.UniformWithReplacementSampler, samplers.DistributedUniformWithReplacementSampler:
        _replace_generator(sampler, lambda _: secret_generator(CPU))
    _replace_generator(import_module("opacus.optimizers").DPOptimizer, _noise_generator)


def _replace_generator(cls: Any, generator_for: Callable[[Any], torch.Generator | None]) -> None:
    cls.generator = property(generator_for, lambda instance, given: vars(instance).update(generator=given))


def _noise_generator(optimizer: Any) -> torch.Generator | None:
    """Return a generator for the optimizer's device. If no single one fits, seed the global ones, and return None."""
    device, *other_devices = {parameter.device for parameter in optimizer.params} or {CPU}
    if not other_devices:
        with suppress(RuntimeError):
            return secret_generator(device)
    seed_secretly()
    return None
