"""Do twelve volunteers on home links, each online half of the time, learn as much as twelve undisturbed ones?

Each volunteer runs in a network namespace. The run "calm" is undisturbed. In the run "home", uploads are limited to 1
to 10 mbit/s, round trips take 200 ms, and every second volunteer accepts no connections (as behind NAT). Simulated
users alternate between typing, which pauses training, and idling, for 20 to 60 s each. Four volunteers have traffic
caps that are low enough to be reached. In both runs the owner's node leaves once all have joined. Steps are stretched
to 10 ms and have the normal priority, so that two cores are enough. Needs root, nft and MNIST.

    python analysis/bench/home_lines.py [--seed 1] [--only calm|home] [--keep FOLDER]
"""

from __future__ import annotations

import itertools
import random
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

import _paths  # noqa: F401
from netlab import Machine, delay, machines
from processes import GossipProcess, wait_until

from gossip.apps.volunteer.console import StatusConsole
from gossip.apps.volunteer.dbus import session_bus, system_bus
from gossip.apps.volunteer.node_process import Launch
from gossip.apps.volunteer.pause_policy import Limits, PausePolicy
from gossip.apps.volunteer.runs import RunStore
from gossip.apps.volunteer.supervisor import Supervisor
from gossip.apps.volunteer.traffic import Cap, TrafficLog
from gossip.observe import read_events
from harness.cli import ArgumentParser, Option, main_of
from harness.live.lab import DIGITS, PACED, PATIENCE_S, Lab, printed

MEMBERS = 12
SAMPLES = 2_000_000
ROUND_TRIP_S = 0.2
SPELL_S = (20.0, 60.0)
CAPS = {0: 5e6, 3: 8e6, 6: 11e6, 9: 14e6}  # traffic caps in bytes, by member
AMPLE = 5e9  # the cap of all other members, which is never reached
NO_WAY_IN = "add table inet home; add chain inet home input { type filter hook input priority 0; ct state new drop; }"
LAST_S = 15.0  # how long the other online members get to finish after the first one


def volunteer(folder: str, address: str, cap: float) -> None:
    """Run `gossip volunteer --when idle --traffic CAP --json`, with a file in `folder` as the machine's terminal."""
    home = Path(folder).absolute()
    for part in ("runs", "dev/pts"):
        (home / part).mkdir(parents=True)
    console = StatusConsole(as_json=True)
    traffic_log = TrafficLog(home / "traffic.json")
    limits = Limits(only_idle=True, traffic=Cap(cap, "month"))
    policy = PausePolicy(limits, traffic_log, home, home, (system_bus(), session_bus()), console.say)
    launch = Launch(has_lowest_priority=False, prefix=PACED)
    Supervisor(address, RunStore(home / "runs"), policy, traffic_log, console, launch=launch).run()


def typist(terminal: Path, draw: random.Random, begins_typing: bool) -> Iterator[None]:
    """Simulate a user who alternates between typing and idling. The caller must advance this generator often.

    Typing touches the terminal file. Idling deletes it, which skips the five minutes that a volunteer normally waits.
    """
    until = time.monotonic() + draw.random() * draw.uniform(*SPELL_S)
    for is_typing in itertools.cycle([begins_typing, not begins_typing]):
        while time.monotonic() < until:
            if is_typing:
                terminal.touch()
            else:
                terminal.unlink(missing_ok=True)
            yield
        until += draw.uniform(*SPELL_S)


def play(folder: Path | None, seed: int, at_home: bool) -> float:
    """Run the volunteers, print a line for each, and return the mean accuracy of those that were online at the end."""
    with machines(MEMBERS + 2) as (router, owner, *hosts), Lab(folder) as lab:
        if at_home:
            delay(router, [owner, *hosts], ROUND_TRIP_S)
            for number, host in enumerate(hosts):
                host.slow_down(f"{1000 * 10 ** (number / (MEMBERS - 1)):.0f}kbit")
            for host in hosts[1::2]:
                host.run("nft", NO_WAY_IN)
        address = lab.publish(DIGITS | {"seed": seed, "data.shards": MEMBERS, "train.samples": SAMPLES}, owner)
        lab.run("pause", "--run", "n0", host=owner)
        caps = [CAPS.get(number, AMPLE) if at_home else AMPLE for number in range(MEMBERS)]
        members = [lab.call(f"m{n}", volunteer, f"m{n}", address, caps[n], host=hosts[n]) for n in range(MEMBERS)]

        def have_reported(event: str) -> Iterator[bool]:
            return (any(report["event"] == event for report in printed(member)) for member in members)

        def is_over() -> bool:
            time.sleep(0.5)  # reading all reports takes CPU time from the members
            for each in typists:
                next(each)
            return any(have_reported("over"))

        wait_until(lambda: all(have_reported("paused")), PATIENCE_S, "all join")
        lab.run("resume", "--run", "n0", host=owner)
        lab.run("stop", "n0", host=owner)
        began = time.monotonic()
        draw = random.Random(seed)
        busy = draw.sample(members, MEMBERS // 2)
        typists = [typist(m.run / "dev/pts/0", random.Random(draw.random()), m in busy) for m in members if at_home]
        wait_until(is_over, PATIENCE_S, "the run ends")
        print(f"over after {time.monotonic() - began:.0f} s")
        time.sleep(LAST_S)
        return statistics.fmean(each for each in map(print_member, members, hosts, caps) if each is not None)


def print_member(member: GossipProcess, host: Machine, cap: float) -> float | None:
    """Print a member's traffic and outcome, and return its accuracy if it was online at the end."""
    ends = list(read_events(next(member.run.glob("runs/*/events.jsonl")), names=("finished",)))
    accuracy = next((end["accuracy"] for end in ends if end["outcome"] == "finished"), None)
    passed = host.ip_bytes()
    last = printed(member)[-1]
    print(
        f"  {member.name:<3} left {len(ends)} times, {passed / 1e6:5.2f} MB on the link ({passed / cap:6.1%} of "
        f"its cap), {(last['bytes_sent'] + last['bytes_received']) / 1e6:5.2f} counted: "
        + (f"{last['event']} {last['why']}" if accuracy is None else f"{accuracy:.2%}")
    )
    return accuracy


def main() -> None:
    keep = Option(None, "keep the members' files there", type=Path, metavar="FOLDER")
    given = ArgumentParser(__doc__, seed=1, only=Option(choices=("calm", "home")), keep=keep).parse_args()
    for name in [given.only] if given.only else ["calm", "home"]:
        print(f"{name}: {play(given.keep and given.keep.absolute() / name, given.seed, name == 'home'):.2%}")


if __name__ == "__main__":
    main_of(main)
