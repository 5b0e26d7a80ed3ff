"""Collects what a member's run.json says about its program. Members may differ in all of it, so none is shared."""

import sys
from typing import Any

from gossip.loop.launch import environment
from gossip.platforms import shell
from gossip.util.masking import masked_command

LIBRARIES = (
    "torch", "transformers", "accelerate", "peft", "trl", "sentence_transformers", "diffusers", "lightning",
    "pytorch_lightning", "ultralytics", "opacus", "keras", "tensorflow", "jax", "flax", "optax", "equinox", "numpy",
)  # fmt: skip


def program_notes(optimizer: str, learning_rate: float) -> dict[str, Any]:
    """Return the command without its secrets, the loaded libraries' versions, the optimizer and its peak rate.

    What is not known is left out: an optimizer "", a rate of 0, and the command of a notebook's kernel.
    """
    command = "" if "ipykernel" in sys.modules else shell.join(sys.orig_argv)
    versions = {name: getattr(sys.modules.get(name), "__version__", "") for name in LIBRARIES}
    notes = {
        "command": masked_command(environment.current().run or command),
        "libraries": {name: str(version) for name, version in versions.items() if version},
        "optimizer": optimizer,
        "learning_rate": float(f"{learning_rate:.6g}"),  # without the noise of float32
    }
    return {key: value for key, value in notes.items() if value}
