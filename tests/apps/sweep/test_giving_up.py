"""Tests that a sweep's early stopping compares a trial with all other trials, including those already stopped."""

import random
from pathlib import Path

from gossip.apps.sweep.early_stopping import EVALUATIONS
from gossip.apps.sweep.folder import open_folder
from gossip.apps.sweep.pool import Pool
from gossip.apps.sweep.ranking import TrialProgress
from gossip.apps.sweep.sweep import Sweep
from gossip.apps.sweep.trials import BaseConfig, list_trials

TRIALS = 100


def test_half_of_many_trials_finish(tmp_path: Path) -> None:
    """Stopping trials below the median should let about half of them finish.

    The trials run one at a time, each with a constant accuracy. If stopped trials were left out of the median, the
    median would be too high and only a quarter would finish.
    """
    rates = [number / TRIALS for number in range(TRIALS)]
    random.Random(1).shuffle(rates)
    base = BaseConfig('[data]\nrecipe = "glyphs"\n[model]\npreset = "mlp"\n', tmp_path / "small.toml", {}, 0)
    folder = open_folder(tmp_path / "s", base)
    rows = folder.add_points([{"train.learning_rate": rate} for rate in rates])
    trials = list_trials(rows, 1, 1)
    sweep = Sweep(folder, rows, trials, Pool({}, 1, tmp_path), stop_early=True)
    outcomes = []
    for trial in trials:
        # The learning rate doubles as the trial's accuracy.
        message = {"key": trial.key, "accuracy": trial.point["train.learning_rate"], "loss": 1.0, "samples": 1}
        sweep._progress[trial.key] = progress = TrialProgress(trial.number, trial.point, trial.seed)
        while len(progress.accuracies) < EVALUATIONS and not progress.why:
            sweep._on_message(trial, message)
        outcomes.append("stopped" if progress.why else "finished")
        sweep._on_message(trial, {"end": outcomes[-1], "samples": 1, "seconds": 1.0})
    assert outcomes.count("finished") >= 0.45 * TRIALS
