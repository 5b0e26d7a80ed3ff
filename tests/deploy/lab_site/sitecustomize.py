"""Slows down training and shortens deploy timeouts in every Python process that laboratory.py starts.

At full speed a node would occupy a whole core for the entire test, and these tests do not need many steps.
"""

import sys
import time

STEP_S = 0.03


def slow_down_steps() -> None:
    from gossip.builtin.training.trainer import Trainer

    advance = Trainer.advance

    def slow_advance(trainer: Trainer) -> object:
        time.sleep(STEP_S)
        return advance(trainer)

    Trainer.advance = slow_advance


def shorten_waits() -> None:
    import importlib

    from short_waits import SHORT_WAITS

    for name, seconds in SHORT_WAITS.items():
        module, _, constant = name.rpartition(".")
        setattr(importlib.import_module(module), constant, seconds)


def start_trainer_quickly() -> None:
    import os
    import runpy
    from pathlib import Path

    os.environ["TEST_USES"] = "transformers"
    runpy.run_path(str(Path(__file__).parents[2] / "plugins/quick_site/sitecustomize.py"))


if sys.orig_argv[2:5] == ["-m", "gossip", "node"] or "gossip.deploy.queued_node" in sys.orig_argv:
    slow_down_steps()
elif any(word.endswith("swarm.py") for word in sys.orig_argv):
    shorten_waits()
elif sys.orig_argv[1:2] == ["train.py"] and sys.orig_argv[2:]:  # user_program.py; the other programs take no arguments
    start_trainer_quickly()
