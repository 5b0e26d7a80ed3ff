"""Runs a sweep: gives waiting trials to free worker processes, and saves each result as soon as the trial ends.

A point is one combination of hyperparameter values, and a trial trains one point with one random seed.
"""

import signal
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field
from typing import Any

from gossip.apps.sweep.early_stopping import EVALUATIONS, early_stop_reason
from gossip.apps.sweep.folder import SweepFolder
from gossip.apps.sweep.pool import Pool
from gossip.apps.sweep.ranking import Row, TrialProgress, ranking
from gossip.apps.sweep.trial import training_set_size, validation_size
from gossip.apps.sweep.trials import Trial
from gossip.platforms.signals import on_signals

POLL_EVERY_S = 0.25  # how often the sweep checks whether a signal has asked it to stop


@dataclass(slots=True)
class Sweep:
    """A sweep and its progress.

    Attributes:
        trials: All trials in order. Those with a record in the folder are not trained again.
        on_change: Called after every change with the sweep, and the trial that just ended or None.
    """

    folder: SweepFolder
    rows: list[tuple[int, dict[str, Any]]]
    trials: list[Trial]
    pool: Pool
    stop_early: bool = False
    on_change: Callable[[Sweep, TrialProgress | None], None] = lambda sweep, trial: None
    stop_signal: int = 0  # the number of the signal that stopped the sweep, or 0
    _progress: dict[str, TrialProgress] = field(default_factory=dict)  # the started trials, by trial key
    _waiting_trials: deque[Trial] = field(default_factory=deque)

    def __post_init__(self) -> None:
        for trial in self.trials:
            if trial.key in self.folder.records:
                self._progress[trial.key] = self.folder.records[trial.key]
            else:
                self._waiting_trials.append(trial)

    @property
    def ended(self) -> int:
        """The number of trials that have ended."""
        return len(self.trials) - len(self._waiting_trials) - len(self.pool.running_trials)

    @property
    def unsaved_count(self) -> int:
        """The number of trials without a record: they have not ended, or have failed."""
        return sum(trial.key not in self.folder.records for trial in self.trials)

    def running(self) -> list[TrialProgress]:
        """Return the trials that are being trained."""
        return [self._progress[trial.key] for trial in self.pool.running_trials]

    def standings(self) -> list[Row]:
        return ranking(self.rows, list(self._progress.values()))  # a copy: the table is drawn by another thread

    def result(self) -> dict[str, Any]:
        """Return the results as a dict for --json. "is_whole" says whether every trial has a saved result."""
        experiment = self.folder.base.common_experiment()
        rows = self.standings()
        return {
            "folder": str(self.folder.path),
            "is_whole": not self.unsaved_count,
            "best": rows[0].number if rows[0].state == "finished" else None,
            "rows": [asdict(row) for row in rows],
            "validation_samples": validation_size(experiment),
            "training_samples": training_set_size(experiment),
            "samples": self.folder.base.sample_budget(experiment),
        }

    def run(self) -> None:
        """Train all trials, or stop on SIGINT or SIGTERM. Trials that have not ended by then start again next time."""
        with on_signals(self._on_signal, signal.SIGINT, signal.SIGTERM):
            try:
                while (self._waiting_trials or self.pool.running_trials) and not self.stop_signal:
                    while self._waiting_trials and self.pool.has_free_worker:
                        self._start_trial(self._waiting_trials.popleft())
                    for trial, message in self.pool.read(POLL_EVERY_S):
                        self._on_message(trial, message)
            finally:
                for trial in self.pool.running_trials:  # interrupted trials are not saved
                    del self._progress[trial.key]
                    self._waiting_trials.appendleft(trial)
                self.pool.close()

    def _start_trial(self, trial: Trial) -> None:
        self._progress[trial.key] = TrialProgress(trial.number, trial.point, trial.seed)
        self.pool.start(trial)
        self.on_change(self, None)

    def _on_message(self, trial: Trial, message: dict[str, Any]) -> None:
        progress = self._progress[trial.key]
        if "end" in message:
            self._finish_trial(progress, message)
            return
        progress.accuracies.append(message["accuracy"])
        progress.loss = message["loss"]
        progress.samples = message["samples"]
        if self.stop_early and not progress.why:  # a trial with a stop reason has already been asked to stop
            progress.why = early_stop_reason(progress.accuracies, self._other_curves(trial))
            if progress.why:
                self.pool.stop_trial(trial)
        self.on_change(self, None)

    def _other_curves(self, trial: Trial) -> Iterator[list[float]]:
        """Yield the accuracy curves of the trials with other hyperparameters.

        The curve of a trial that was stopped early is padded with its last accuracy. Without padding, only good trials
        would reach the later evaluations, so the median there would be too hard to beat.
        """
        for other in self._progress.values():
            if other.point != trial.point:
                yield other.accuracies + (other.accuracies[-1:] * EVALUATIONS if other.state == "stopped" else [])

    def _finish_trial(self, progress: TrialProgress, message: dict[str, Any]) -> None:
        progress.state = message["end"]
        if progress.state == "diverged":  # "broke_at" names the first layer with non-finite values
            layer_note = f"; first in {message['broke_at']}" if message["broke_at"] else ""
            progress.why = f"the loss was not finite after {message['samples']:,} samples{layer_note}"
        elif progress.state != "stopped":
            progress.why = message.get("why", "")
        progress.samples = message.get("samples", progress.samples)
        progress.seconds = message.get("seconds", 0.0)
        if progress.state != "failed":  # failed trials are tried again next time
            self.folder.add(progress)
        self.on_change(self, progress)

    def _on_signal(self, signum: int, frame: object) -> None:
        self.stop_signal = signum
