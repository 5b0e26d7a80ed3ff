"""Runs a worker of `gossip sweep`, and holds some trials after a third of their samples until the sweep stops them.

Use it as a prefix of the usual command line: held_worker.py RATES PYTHON -m gossip sweep worker
RATES lists the learning rates of the held trials, separated by commas.
"""

import itertools
import json
import sys
import time
from collections.abc import Callable
from typing import Any

from fork_server import CHILD_PREFIX, run_python

from gossip.apps.sweep import worker
from gossip.apps.sweep.early_stopping import EVALUATIONS_MIN
from gossip.apps.sweep.trial import run_trial
from gossip.builtin.training.trainer import Trainer


def holding(rates: str) -> dict[str, str]:
    """Return the environment in which a sweep's workers hold the trials with these learning rates."""
    return {CHILD_PREFIX: json.dumps([sys.executable, __file__, rates])}


def hold_trials(rates: str) -> None:
    def run_held_trial(
        trainer: Trainer, samples: int, report: Callable[[Any], None], is_stopped: Callable[[], bool], *args: Any
    ) -> Any:
        evaluations = itertools.count(1)
        is_held = trainer.learning_rate in map(float, rates.split(","))

        def report_and_wait(evaluation: Any) -> None:
            report(evaluation)
            if is_held and next(evaluations) == EVALUATIONS_MIN:
                while not is_stopped():
                    time.sleep(0.02)

        return run_trial(trainer, samples, report_and_wait, is_stopped, *args)

    worker.run_trial = run_held_trial  # type: ignore[attr-defined, assignment]


if __name__ == "__main__":
    hold_trials(sys.argv[1])
    run_python(sys.argv[2:])
