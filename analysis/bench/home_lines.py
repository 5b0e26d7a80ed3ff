"""Do twelve volunteers on home links, each online half of the time, learn as much as twelve undisturbed ones?

Each runs in a network namespace. At home it has 1 to 10 mbit/s up and 200 ms round trips, every second one
accepts no connections (as behind NAT), and its person types for drawn spells of 20 to 60 s, with as long ones between.
Four have caps that are within reach. In both runs the owner's node leaves once all have joined. Steps are stretched
to 10 ms and have the normal priority, so that two cores are enough. Needs root, nft and MNIST.

    python analysis/bench/home_lines.py [--seed 1] [--only calm|home] [--keep FOLDER]
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

import netlab
from lending import PACED, SPEC, Person, wait_until

from gossip.apps.volunteer.console import StatusConsole
from gossip.apps.volunteer.dbus import session_bus, system_bus
from gossip.apps.volunteer.node_process import Launch
from gossip.apps.volunteer.pause_policy import Limits, PausePolicy
from gossip.apps.volunteer.runs import RunStore
from gossip.apps.volunteer.supervisor import Supervisor
from gossip.apps.volunteer.traffic import Cap, TrafficLog
from gossip.observe import read_events

MEMBERS, SAMPLES, ROUND_TRIP_S, SPELL_S = 12, 2_000_000, 0.2, (20.0, 60.0)
CAPS, AMPLE = {0: 5e6, 3: 8e6, 6: 11e6, 9: 14e6}, 5e9  # bytes, by member; of all others
NO_WAY_IN = "add table inet home; add chain inet home input { type filter hook input priority 0; ct state new drop; }"
LAST_S = 15.0  # after the first member has finished, for the others that are there


def be_volunteer(address: str, cap: float) -> None:
    """`gossip volunteer --when idle --traffic CAP --json`, on a machine whose terminal is a file in this folder."""
    home = Path.cwd()
    (home / "runs").mkdir()
    console, traffic_log = StatusConsole(as_json=True), TrafficLog(home / "traffic.json")
    limits = Limits(only_idle=True, traffic=Cap(cap, "month"))
    policy = PausePolicy(limits, traffic_log, home, home, (system_bus(), session_bus()), console.say)
    launch = Launch(has_lowest_priority=False, prefix=PACED)
    Supervisor(address, RunStore(home / "runs"), policy, traffic_log, console, launch=launch).run()


class Typist:
    """Uses a machine in spells. When one ends, the five minutes that a volunteer waits for are skipped."""

    def __init__(self, home: Path, seed: float, *, begins_typing: bool) -> None:
        self._terminal, self._draw = home / "dev/pts/0", random.Random(seed)
        self._terminal.parent.mkdir(parents=True)
        self._types, self._until_s = begins_typing, self._draw.random() * self._draw.uniform(*SPELL_S)

    def poll(self, run_s: float) -> None:
        if run_s >= self._until_s:
            self._types, self._until_s = not self._types, self._until_s + self._draw.uniform(*SPELL_S)
        if self._types:
            self._terminal.touch()
        else:
            self._terminal.unlink(missing_ok=True)


def limit_links(router: netlab.Machine, first: netlab.Machine, machines: list[netlab.Machine]) -> None:
    netlab.delay(router, [first, *machines], ROUND_TRIP_S)
    for number, machine in enumerate(machines):
        machine.slow_down(f"{1000 * 10 ** (number / (MEMBERS - 1)):.0f}kbit")
        if number % 2:
            machine.run("nft", NO_WAY_IN)


def has_said(person: Person, event: str) -> bool:
    return any(each["event"] == event for each in person.reports())


def play(folder: Path, seed: int, *, at_home: bool) -> float:
    """Prints what each member did. Returns the mean accuracy of those that were there at the end, in percent."""
    with netlab.machines(MEMBERS + 2) as (router, first, *machines), contextlib.ExitStack() as stack:
        if at_home:
            limit_links(router, first, machines)
        owner = Person(stack, folder / "owner", first.prefix)
        address = owner.publish(SPEC.format(seed=seed, shards=MEMBERS, samples=SAMPLES), first.ip)
        owner.gossip("pause", "--run", "run")
        people = [Person(stack, folder / f"m{number}", each.prefix) for number, each in enumerate(machines)]
        caps = [CAPS.get(number, AMPLE) if at_home else AMPLE for number in range(MEMBERS)]
        for person, cap in zip(people, caps, strict=True):
            person.start("volunteer", sys.executable, __file__, "--volunteer", address, str(cap))
        wait_until(lambda: all(has_said(each, "paused") for each in people), "all to join")
        owner.gossip("resume", "--run", "run")
        owner.gossip("stop", "run")
        began, draw = time.monotonic(), random.Random(seed)
        typing = draw.sample(people, MEMBERS // 2)
        typists = [Typist(each.home, draw.random(), begins_typing=each in typing) for each in people if at_home]

        def is_over() -> bool:
            for typist in typists:
                typist.poll(time.monotonic() - began)
            return any('"event":"over"' in each.output("volunteer").replace(" ", "") for each in people)

        wait_until(is_over, "the end of the run", 600.0)
        print(f"{folder.name}: {time.monotonic() - began:.0f} s, load {os.getloadavg()[0]:.1f}")
        time.sleep(LAST_S)
        ends = [tell(*each) for each in zip(people, machines, caps, strict=True)]
    return statistics.mean(each for each in ends if each is not None)


def tell(person: Person, machine: netlab.Machine, cap: float) -> float | None:
    """Prints a member's line. Returns its accuracy in percent, if it was there at the end."""
    (events,) = person.home.glob("runs/*/events.jsonl")
    ends = list(read_events(events, names=("finished",)))
    accuracy = next((100 * each["accuracy"] for each in ends if each["outcome"] == "finished"), None)
    passed, last = machine.ip_bytes(), person.reports()[-1]
    print(
        f"  {person.home.name:<3} left {len(ends)} times, {passed / 1e6:5.2f} MB on the link ({passed / cap:6.1%} of "
        f"its cap), {(last['bytes_sent'] + last['bytes_received']) / 1e6:5.2f} counted: "
        + (f"{last['event']} {last['why']}" if accuracy is None else f"{accuracy:.2f} %")
    )
    return accuracy


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", choices=("calm", "home"))
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the members' files there")
    parser.add_argument("--volunteer", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.volunteer:
        be_volunteer(options.volunteer[0], float(options.volunteer[1]))
        return
    with tempfile.TemporaryDirectory() as temporary:
        for name in [options.only] if options.only else ["calm", "home"]:
            try:
                accuracy = play(Path(options.keep or temporary, name).absolute(), options.seed, at_home=name == "home")
            except netlab.NoMachinesError as error:
                raise SystemExit(str(error)) from error
            print(f"{name}: {accuracy:.2f} %")


if __name__ == "__main__":
    main()
