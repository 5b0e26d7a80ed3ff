"""A benchmark is a table whose cells say which runs to make. This makes the runs, and finds them among the rows."""

from __future__ import annotations

import gc
import importlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from msgspec.structs import replace

from harness.tables import rows
from harness.tables.rows import Kind, Row

Case = dict[str, Any]
TUNING_SEED = 1
DOUBLINGS_MAX = 4  # of a learning rate, up or down


def fingerprint_of(code: Sequence[str]) -> str:
    return rows.fingerprint(rows.files_of(code))


def matches(case: Case, only: Sequence[str]) -> bool:
    """Whether the case has these arguments, each given as NAME=VALUE. Several values of one name are alternatives."""
    wanted = [each.partition("=")[::2] for each in only]
    found = {name for name, text in wanted if name in case and _is_written(case[name], text)}
    return found == {name for name, _ in wanted}


def _is_written(value: object, text: str) -> bool:
    try:
        return value == float(text)
    except ValueError:
        return str(value) == text


class Column(NamedTuple):
    """figure: the name of one, or a function that computes one from a row and all rows. spec: its format."""

    arguments: Case
    figure: str | Callable[[Row, Sequence[Row]], float] = "accuracy"
    spec: str = ".1f"
    has_range: bool = True


@dataclass(frozen=True, kw_only=True)
class Benchmark:
    """Each cell calls `figures(seed=..., **arguments)` of the module, with the arguments of its line and its column.

    A cell stays empty where these two disagree. With "rate" or "rate_factor" as `tunes`, that argument is tuned.
    """

    name: str
    module: str
    code: Sequence[str]  # patterns of the files that it measures
    heading: str
    lines: Mapping[str, Case]
    columns: Mapping[str, Column]
    kind: Kind = "simulated"
    live_method: str = ""  # the only one that is live, in a simulated table
    tunes: str = ""
    seeds: Sequence[int] = (41, 42, 43)
    narrower_code: Callable[[Case], Sequence[str]] | None = None  # of a case that measures less; else empty
    may_have_gaps: bool = False  # cells without rows, in a table that is measured in parts

    def case(self, line: str, column: str) -> Case | None:
        ours, theirs = self.lines[line], self.columns[column].arguments
        return ours | theirs if ours | theirs == theirs | ours else None

    def cases(self) -> list[Case]:
        found = [self.case(line, column) for line in self.lines for column in self.columns]
        return [case for n, case in enumerate(found) if case is not None and case not in found[:n]]

    def kind_of(self, case: Case) -> Kind:
        return "live" if case.get("method") == self.live_method else self.kind

    def code_of(self, case: Case) -> tuple[str, ...]:
        return tuple((self.narrower_code and self.narrower_code(case)) or self.code)

    def runs_of(self, case: Case | None, kept: Sequence[Row]) -> list[Row]:
        """The rows that a cell reports: not those that tuned it."""
        return [row for row in kept if row.case == case and row.seed in self.seeds]

    def stale_cases(self) -> list[Case]:
        """Those that lack a seed of today's code."""
        today = {code: fingerprint_of(code) for code in set(map(self.code_of, self.cases()))}
        fresh = [row for row in rows.read(self.name) if row.code == today.get(self.code_of(row.case))]
        return [case for case in self.cases() if len(self.runs_of(case, fresh)) < len(self.seeds)]

    def run(self, case: Case, seed: int, tuned: dict[str, float]) -> Row:
        code = self.code_of(case)
        origin = {"commit": rows.commit_of(code), "code": fingerprint_of(code), "machine": rows.machine()}
        found = importlib.import_module(self.module).figures(seed=seed, **case | tuned)
        gc.collect()  # reference cycles hold whole models
        figures = {name: float(f"{value:.6g}") for name, value in found.items()}
        return Row(case=case, tuned=tuned, seed=seed, figures=figures, kind=self.kind_of(case), **origin)

    def measure(self, case: Case) -> list[Row]:
        """All rows of a case. Its rate is doubled or halved until neither helps, on a seed that is not reported."""
        if self.tunes not in case:
            return [self.run(case, seed, {}) for seed in self.seeds]
        tried: dict[int, Row] = {}

        def score(doublings: int) -> float:
            if doublings not in tried:
                tried[doublings] = self.run(case, TUNING_SEED, {self.tunes: case[self.tunes] * 2.0**doublings})
            figures = tried[doublings].figures
            return -figures["loss"] if "loss" in figures else figures["accuracy"]

        best = 0
        while abs(best) < DOUBLINGS_MAX and (better := max(best, best - 1, best + 1, key=score)) != best:
            best = better
        return [*tried.values(), *(self.run(case, seed, tried[best].tuned) for seed in self.seeds)]

    def measure_at_kept_rate(self, case: Case) -> list[Row]:
        """Like `measure`, but a case that has been tuned keeps its rate, and the rows that chose it."""
        kept = [row for row in rows.read(self.name) if row.case == case]
        if not (reported := self.runs_of(case, kept)):
            return self.measure(case)
        tuning = [row for row in kept if row not in reported]
        return [*tuning, *(self.run(case, seed, reported[0].tuned) for seed in self.seeds)]

    def confirm(self, case: Case, keep_rate: bool = False) -> list[Row]:
        """Like `measure`, but a simulated case keeps its rows if its first seed gives exactly the same figures."""
        kept = [row for row in rows.read(self.name) if row.case == case]
        reported = self.runs_of(case, kept)
        if self.kind_of(case) == "simulated" and len(reported) == len(self.seeds):
            first = min(reported, key=lambda row: row.seed)
            again = self.run(case, first.seed, first.tuned)
            if again.figures == first.figures:
                return [replace(row, code=again.code, confirmed=again.commit) for row in kept]
        return self.measure_at_kept_rate(case) if keep_rate else self.measure(case)
