"""A live night of spot machines: kills and restarts real `gossip run` processes on loopback, and judges the run.

The members share a secret, so each returns with the same command, even with an empty disk.
"""

import random
import shutil
import signal
import socket
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from gossip.loop.saving.folder_checkpoint import checkpointed_member, save_interval_s
from gossip.node.history import Event
from gossip.sim.night_recipe import LOSS_RATIO_MAX, UNEARNED_SHARE_MAX, Recipe
from harness.live.lab import Lab, function_command, printed_json
from harness.live.processes import GossipProcess, scaled_timeout
from harness.live.spot_programs import DIM, array_loop, torch_loop

PROGRAMS = {"arrays": array_loop, "torch": torch_loop}
WITHIN_S = 120.0  # for a member to train again, or to end
# No fault comes after the first share of the run, and absent members return at once after the second. One that returns
# to a finished run would find nobody.
FAULTS_UNTIL, RETURNS_BY = 0.6, 0.7
WIPED_SHARE = 0.25
COUNTING_S = 1.5  # a save has the confirmed progress, which follows the printed estimate within this time


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The settings of one night. The seed draws the faults."""

    seed: int
    program: str  # a key of PROGRAMS
    has_own_checkpoints: bool
    members: int = 3
    steps: int = 3000
    step_s: float = 0.04
    faults_max: int = 8  # the first one, and half of the others, kill the whole swarm
    absence_s_max: float = 12.0


class Night:
    """One run, in the folder of `lab`. `say` gets a line for each fault."""

    def __init__(self, lab: Lab, plan: Plan, say: Callable[[str], object]) -> None:
        self._lab = lab
        self._plan = plan
        self._say = say
        self._rng = random.Random(plan.seed)
        self._running: dict[int, GossipProcess] = {}
        self._processes: list[GossipProcess] = []
        self._counts = Counter(dict.fromkeys(("outages", "SIGKILL", "SIGTERM", "wiped"), 0))
        self._lost_s = [0.0]
        self._resumed_at = 0.0  # when the last total outage ended
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self._first_address = f"127.0.0.1:{probe.getsockname()[1]}"

    def run(self) -> dict[str, Any]:
        """Return the night's figures. "failed" names the checks that they miss."""
        plan, rng, began_at = self._plan, self._rng, time.monotonic()
        (self._lab.folder / "secret").write_text(rng.randbytes(32).hex(), encoding="utf-8")
        (self._lab.folder / "secret").chmod(0o600)
        for member in range(plan.members):
            self._start(member)
        for fault in range(plan.faults_max):
            self._wait_until_all_train()
            self._sleep(rng.uniform(6, 9) if fault == 0 else rng.uniform(0.5, 8), FAULTS_UNTIL)
            if fault and self._progress() > FAULTS_UNTIL:
                break
            count = plan.members if fault == 0 or rng.random() < 0.5 else rng.randrange(1, plan.members)
            self._interrupt(rng.sample(range(plan.members), count))
        self._say("no more faults")
        results = [process.result(WITHIN_S + plan.steps * plan.step_s) for process in self._running.values()]
        figures = {
            "models": len({result["digest"] for result in results}),
            "loss_ratio": max(result["loss"] for result in results) / Recipe(DIM, plan.steps).expected_loss,
            "unearned": max(step["progress"] - step["trained"] for step in self._steps()),
            "lost_s": max(self._lost_s),
        }
        limits = 1, LOSS_RATIO_MAX, UNEARNED_SHARE_MAX, save_interval_s(4 * DIM) + scaled_timeout(COUNTING_S)
        failed = [name for name, limit in zip(figures, limits, strict=True) if figures[name] > limit]
        return {**self._counts, **figures, "seconds": round(time.monotonic() - began_at), "failed": failed}

    def _start(self, member: int) -> None:
        plan = self._plan
        (self._lab.folder / f"m{member}").mkdir(exist_ok=True)
        checkpoint = f"m{member}/checkpoint" if plan.has_own_checkpoints else ""
        first = self._first_address
        place = ("--join", first, "--listen", "127.0.0.1:0") if member else ("--listen", first)
        program = function_command(PROGRAMS[plan.program], plan.steps, plan.step_s, checkpoint)
        options = "--secret", "secret", "--run-dir", f"m{member}/run", *place
        process = self._lab.start(f"m{member}-{len(self._processes)}", "run", *options, "--", *program)
        self._running[member] = process
        self._processes.append(process)

    def _interrupt(self, victims: list[int]) -> None:
        """End these members, wipe some of their disks but not all, and start them again in another order."""
        rng, is_total = self._rng, len(victims) == self._plan.members
        shared_signal = rng.choice([signal.SIGKILL, signal.SIGTERM, None])
        signals = {member: shared_signal or rng.choice([signal.SIGKILL, signal.SIGTERM]) for member in victims}
        wiped = [member for member in victims[is_total:] if rng.random() < WIPED_SHARE]
        described = (f"{number.name} m{member}{' (wiped)' * (member in wiped)}" for member, number in signals.items())
        self._say(f"at {self._progress():.0%}: {', '.join(described)}")
        for member, number in signals.items():
            self._running[member].interrupt(number)
            self._counts[number.name] += 1
        for member in victims:
            self._running.pop(member).wait()
        for member in wiped:  # the program's checkpoint may be on another disk
            shutil.rmtree(self._lab.folder / f"m{member}" / rng.choice(["", "run"]))
        self._counts.update(wiped=len(wiped), outages=is_total)
        before, saved = self._steps(), self._furthest_save()
        for member in rng.sample(victims, len(victims)):
            self._sleep(self._plan.absence_s_max * rng.random() ** 3, RETURNS_BY)
            self._start(member)
        if is_total:
            self._wait_until_all_train()
            self._record_loss(before, saved)

    def _record_loss(self, before: list[Event], saved: float) -> None:
        """Record how many seconds of training the saves lack, or the members' first steps after the outage."""
        resumed = max(printed_json(process)[0]["progress"] for process in self._running.values())
        kept = min(saved, resumed)
        lost = [step["t"] for step in before if step["t"] > self._resumed_at and step["progress"] > kept]
        self._lost_s.append(max(lost) - min(lost) if lost else 0.0)
        self._resumed_at = max(step["t"] for step in before)
        self._say(f"the furthest save was at {saved:.0%}; {self._lost_s[-1]:.1f} s of training are lost")

    def _furthest_save(self) -> float:
        members = (checkpointed_member(folder) for folder in self._lab.folder.glob("m*/run"))
        return max((member.model_samples for member in members if member), default=0.0) / self._plan.steps

    def _wait_until_all_train(self) -> None:
        for process in self._running.values():
            process.wait_for_text('{"t"', WITHIN_S)

    def _sleep(self, seconds: float, progress_max: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until and self._progress() <= progress_max:
            time.sleep(0.25)

    def _progress(self) -> float:
        last_steps = (step for process in self._running.values() for step in printed_json(process)[-1:])
        return max((step.get("progress", 1.0) for step in last_steps), default=0.0)

    def _steps(self) -> list[Event]:
        return [line for process in self._processes for line in printed_json(process) if "progress" in line]
