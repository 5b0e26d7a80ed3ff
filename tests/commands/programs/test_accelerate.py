"""Tests unedited loops with Accelerate, whose members are threads."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

pytestmark = pytest.mark.slow
LATE_BATCHES = 90  # of the first member, before the second one starts


class Members:
    """Runs programs under the hooks of `gossip run`, and records their swarms and batches."""

    def __init__(self, folder: Path, join: Any) -> None:
        self.swarms: list[Any] = []
        self.rows: list[list[list[int]]] = [[], []]
        self.is_on = False
        self._folder, self._join = folder, join
        self._has_begun = threading.Event()

    def join(self, *args: Any, **kwargs: Any) -> Any:
        ticket, folder = self.swarms[0].ticket if self.swarms else "", self._folder / str(len(self.swarms))
        self.swarms.append(self._join(*args, ticket, listen="127.0.0.1:0", folder=folder, scaling="none", **kwargs))
        return self.swarms[-1]

    def alone(self, program: Callable[..., Any]) -> Any:
        self.is_on = True
        return program(lambda rows: self.rows[0].append(rows.tolist()))

    def pair(self, program: Callable[..., Any]) -> list[Any]:
        from tests.torch.lockstep import count_steps, wait_until

        def pace(number: int, rows: Any) -> None:
            """Make the members take turns."""
            self.rows[number].append(rows.tolist())
            if len(self.swarms) > number and not (swarm := self.swarms[number])._has_left:
                count_steps(swarm)
                if number == 0 and len(self.rows[0]) == LATE_BATCHES:
                    self._has_begun.set()
                    wait_until(lambda: len(swarm.keys) > 1)
                lead = (len(self.rows[0]) - LATE_BATCHES, len(self.rows[1]))
                turns[number] = lead[number]
                wait_until(lambda: lead[number] <= turns[1 - number] + 8 or is_waiting(1 - number))

        def is_waiting(number: int) -> bool:
            return len(self.swarms) > number and (self.swarms[number]._is_out_of_steps or self.swarms[number]._has_left)

        self.is_on, turns = True, [0, 0]
        with ThreadPoolExecutor() as pool:
            first = pool.submit(program, partial(pace, 0))
            wait_until(lambda: self._has_begun.is_set() or first.done())
            second = pool.submit(program, partial(pace, 1))
            return [first.result(), second.result()]


@pytest.fixture
def members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, short_intervals: None) -> Iterator[Members]:
    accelerate = pytest.importorskip("accelerate")
    from gossip.commands.programs import accelerate_hooks
    from gossip.torch.trainers import accelerate_loop

    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    # Accelerate keeps its accumulation in a singleton.
    monkeypatch.setattr(accelerate.state.GradientState, "_shared_state", accelerate.state.ThreadLocalSharedDict())
    members = Members(tmp_path, accelerate_loop.join)
    monkeypatch.setattr(accelerate_loop, "join", members.join)
    monkeypatch.setattr(accelerate_hooks, "setattr", monkeypatch.setattr, raising=False)
    accelerate_hooks.install_hooks(
        accelerate.accelerator, accelerate_hooks.Watch(lambda: not members.is_on, lambda: pytest.fail)
    )
    yield members
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)


@pytest.fixture
def programs(members: Members) -> SimpleNamespace:
    from tests.commands.programs import accelerate_programs

    return SimpleNamespace(**vars(accelerate_programs))


def distance(first: list[float], second: list[float]) -> float:
    return max(abs(a - b) for a, b in zip(first, second, strict=True))


@pytest.mark.soak_except("accumulating", "own_schedule")
@pytest.mark.parametrize("name", ["accumulating", "by_epochs", "own_schedule", "by_steps"])
def test_two_members_divide_the_work_and_save_the_recipes_model(
    name: str, members: Members, programs: Any, capsys: Any
) -> None:
    program, batches = getattr(programs, name), []
    expected = program(batches.append)
    first, second = members.pair(program)
    last_rate = pytest.approx(expected.pop("rate", 0.0), abs=6e-4)  # a schedule may end a step or two early
    assert first.pop("rate", 0.0) == last_rate and second.pop("rate", 0.0) == last_rate
    assert first == second and members.swarms[0].digest
    assert distance(first.pop("weights"), expected.pop("weights")) < 0.02
    if "average" in first:
        # The weights' 0.02, plus the 0.01 that remain of the first weights (4 * 0.97**200). An average that forgot
        # only with one member's steps would be about 0.1 away.
        assert distance(first.pop("average"), expected.pop("average")) < 0.03
    assert first == expected  # the counts and the validations
    assert max(map(len, members.rows)) < 0.9 * len(batches)
    together = [{row for rows in own[-10:] for row in rows} for own in members.rows]
    assert len(together[0] & together[1]) < 0.7 * len(together[0])
    said = capsys.readouterr().err
    assert not any(words in said for words in ("schedule", "change nothing", "copy of the model"))


@pytest.mark.parametrize("name", ["by_epochs", "by_steps"])
def test_single_member_trains_as_without_gossip(name: str, members: Members, programs: Any) -> None:
    program = getattr(programs, name)
    assert program(lambda rows: None) == members.alone(program)
    assert members.swarms[0].total_steps == programs.STEPS and members.swarms[0].progress == 1


def test_members_that_break_early_save_one_model(members: Members, programs: Any) -> None:
    first, second = members.pair(partial(programs.opaque, has_scheduler=True, stops_at=4))
    assert first == second and members.swarms[0].digest and members.swarms[0].total_steps == programs.STEPS


def test_unknown_length_is_an_error_unless_it_is_given(
    members: Members, programs: Any, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    with pytest.raises(SystemExit):
        members.alone(programs.opaque)
    assert "gossip run --steps" in capsys.readouterr().err and len(members.rows[0]) == 1 and not members.swarms
    monkeypatch.setenv("GOSSIP_STEPS", str(programs.STEPS))
    assert distance(members.alone(programs.opaque)["weights"], [1, 2, 3, 4]) < 0.01
    assert members.swarms[0].progress == 1
