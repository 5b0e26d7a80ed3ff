"""Raises the number of epochs of a running Hugging Face Trainer.

Trainer keeps the number of epochs in a local variable of its training loop. It sets the variable before any callback
can join the swarm and learn how many steps the shared run has. So this module overwrites the variable in the loop's
stack frame, as a debugger would.
"""

import math
from types import FrameType
from typing import Any


def extend_trainer(loop: FrameType, state: Any, steps: int) -> bool:
    """Raise the trainer's step limit to `steps`, and add the epochs that these steps need.

    Args:
        loop: The frame that is calling `on_train_begin`.
        state: The trainer's TrainerState.
        steps: The new limit.

    Returns:
        True on success. False if the frame lacks the expected variables, in which case nothing is changed.
    """
    variables = loop.f_locals
    if "num_train_epochs" not in variables or not (per_epoch := variables.get("num_update_steps_per_epoch")):
        return False
    state.max_steps = steps
    state.num_train_epochs = math.ceil(steps / per_epoch)
    loop.f_locals["num_train_epochs"] = state.num_train_epochs
    return True
