"""Gives a running Hugging Face Trainer more epochs.

Trainer keeps their number in a local variable of its loop, which it sets before any callback can know the swarm's
length. So this writes to that variable, as a debugger does.
"""

from __future__ import annotations

import ctypes
import math
import sys
from types import FrameType
from typing import Any


def extend_trainer(loop: FrameType, state: Any, steps: int) -> bool:
    """Let the trainer make up to this many steps.

    Args:
        loop: The frame that is calling `on_train_begin`.
        state: Its TrainerState.
        steps: The new limit.

    Returns:
        False if the loop has no such variable, and stays as it was.
    """
    variables = loop.f_locals
    if "num_train_epochs" not in variables or not (per_epoch := variables.get("num_update_steps_per_epoch")):
        return False
    state.max_steps = steps
    state.num_train_epochs = variables["num_train_epochs"] = math.ceil(steps / per_epoch)
    if sys.version_info < (3, 13):  # later versions write through (PEP 667)
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(loop), ctypes.c_int(0))
    return True
