"""Ranks the trials of a sweep. Trials that differ only in their seed share a row.

A point is one combination of hyperparameter values, and a trial trains one point with one random seed.
"""

import statistics
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from gossip.apps.sweep.space import Point

# States in the order of the table's rows.
STATE_ORDER = ("finished", "stopped", "running", "waiting", "diverged", "failed")
_WORST_FIRST = tuple(reversed(STATE_ORDER))


class TrialProgress(msgspec.Struct, rename={"number": "trial", "state": "end", "accuracies": "looks"}):
    """The results of one trial so far.

    In trials.jsonl, `number` is stored as "trial", `state` as "end" and `accuracies` as "looks".
    """

    number: int
    point: Point
    seed: int
    state: str = "running"  # one of STATE_ORDER
    why: str = ""  # the reason, if the trial was stopped, diverged or failed
    accuracies: list[float] = msgspec.field(default_factory=list)  # one per evaluation
    loss: float | None = None
    samples: int = 0
    seconds: float = 0.0

    def record(self) -> dict[str, Any]:
        """Return the trial's record for trials.jsonl."""
        return msgspec.to_builtins(self) | {"accuracy": self.accuracies[-1] if self.accuracies else None}


def progress_from_record(record: Mapping[str, Any]) -> TrialProgress:
    """Parse a record from trials.jsonl. Raises msgspec.ValidationError if it is malformed."""
    return msgspec.convert(record, TrialProgress)


@dataclass(frozen=True, slots=True)
class Row:
    """The combined results of one hyperparameter setting, with one trial per seed.

    `accuracy` and `loss` are means over the seeds. They are None before the first evaluation, and if any seed has
    diverged or failed.
    """

    number: int
    point: Point
    state: str  # the worst state among the row's trials, according to STATE_ORDER
    accuracy: float | None
    spread: float  # standard deviation over seeds; 0 for one seed
    loss: float | None
    seeds: int  # number of seeds with an accuracy
    samples: int
    seconds: float
    why: str


def ranking(rows: Iterable[tuple[int, Point]], trials: Iterable[TrialProgress]) -> list[Row]:
    """Return the rows, best first: sorted by state as in STATE_ORDER, then by accuracy."""
    by_number: dict[int, list[TrialProgress]] = {}
    for trial in trials:
        by_number.setdefault(trial.number, []).append(trial)
    table = [_row(number, point, by_number.get(number, [])) for number, point in rows]
    return sorted(
        table, key=lambda row: (STATE_ORDER.index(row.state), -(row.accuracy or 0.0), row.loss or 0.0, row.number)
    )


def _row(number: int, point: Point, trials: list[TrialProgress]) -> Row:
    scored_trials = [trial for trial in trials if trial.accuracies and trial.state not in ("diverged", "failed")]
    state = min((trial.state for trial in trials), key=_WORST_FIRST.index, default="waiting")
    has_failed = state in ("diverged", "failed")
    accuracies = [trial.accuracies[-1] for trial in scored_trials]
    losses = [trial.loss for trial in scored_trials if trial.loss is not None]
    reasons = [trial.why for trial in trials if trial.state == state and trial.why]
    return Row(
        number,
        point,
        state,
        accuracy=statistics.fmean(accuracies) if accuracies and not has_failed else None,
        spread=statistics.stdev(accuracies) if len(accuracies) > 1 else 0.0,
        loss=statistics.fmean(losses) if losses and not has_failed else None,
        seeds=len(scored_trials),
        samples=sum(trial.samples for trial in trials),
        seconds=round(sum(trial.seconds for trial in trials), 2),
        why=reasons[0] if reasons else "",
    )
