"""Tests the verdict, the table and the forecast that are derived from measured machines."""

from __future__ import annotations

import io
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from rich.console import Console

from gossip.cli import cli
from gossip.deploy.planning.estimate import plan
from gossip.deploy.planning.forecast import lines_with_machines, on_machines
from gossip.deploy.planning.measured import HostFigures, LinkFigures, Measured, MeasuredSwarm, read_measured
from gossip.deploy.planning.measured_table import measured_table
from gossip.deploy.planning.verdict import verdict
from gossip.deploy.ssh.hostfile import parse_hostfile
from gossip.errors import SpecError
from gossip.spec import load

EXPERIMENTS = Path(__file__).parents[2] / "deploy" / "experiments"
EXPERIMENT = load(EXPERIMENTS / "two-machines.toml")
COSTS = Measured(
    step_s=0.001, slowdown=1.0, exchange_s=0.001, on_trainer_s=0.0005, offer_bytes=9_000.0, answer_bytes=6_000.0,
    blocks=0.25, with_momentum=False, steps=1_000, exchanges=100,
)  # fmt: skip
MBIT = 125_000.0  # bytes


@dataclass(frozen=True)
class Lab:
    """A made-up host: its steps per second, its bandwidth in mbit/s each way, and its hourly price."""

    name: str
    steps_per_s: float = 1_000.0
    mbit: float = 100.0
    price: float | None = None
    is_closed: bool = False  # blocks incoming connections
    slots: int = 1


def swarm_of(*labs: Lab, wanted: float = 5.0) -> MeasuredSwarm:
    """Return the measurements of these hosts. `required_mbit` is the bandwidth that one node would use."""
    hosts = [
        HostFigures(
            host=lab.name,
            slots=lab.slots,
            threads=1,
            steps_per_s=lab.steps_per_s,
            wanted_bytes_per_s=wanted * MBIT,
            price_per_hour=lab.price,
            steps_per_money=3600 * lab.steps_per_s / lab.price if lab.price else None,
            costs=COSTS,
        )
        for lab in labs
    ]
    links = [
        LinkFigures(
            sender=one.name,
            receiver=other.name,
            round_trip_s=None if other.is_closed else 0.02,
            error="no answer" if other.is_closed else "",
            bytes_per_s=None if one.is_closed and other.is_closed else min(one.mbit, other.mbit) * MBIT,
        )
        for one in labs
        for other in labs
        if one != other
    ]
    found = MeasuredSwarm(name="digits", measured_at=0.0, parameters=44_426, batch=32, hosts=hosts, links=links)
    return msgspec.structs.replace(found, verdict=verdict(found))


def shown(swarm: MeasuredSwarm, width: int = 100) -> str:
    output = io.StringIO()
    console = Console(file=output, width=width, highlight=False)
    console.print(measured_table(swarm, console))
    return output.getvalue()


# -- The verdict -------------------------------------------------------------------------------------


def test_an_old_machine_is_slow_and_adds_little() -> None:
    machines, _ = swarm_of(Lab("new"), Lab("other"), Lab("old", steps_per_s=200.0)).verdict
    assert machines == "old is slow: 200 steps/s a node, where 1,000 are usual; it adds 9% of all steps."


def test_the_fastest_machine_may_be_the_most_expensive() -> None:
    """Twice the steps at six times the price: a step there costs three times as much."""
    machines, _ = swarm_of(Lab("small", price=0.1), Lab("large", steps_per_s=2_000.0, price=0.6), Lab("own")).verdict
    assert machines == "large is expensive: a step there costs 3.0 times what it costs on small."


def test_a_host_with_many_nodes_is_not_fast_for_that() -> None:
    machines, _ = swarm_of(Lab("one"), Lab("four", steps_per_s=4_000.0, slots=4)).verdict
    assert machines == "No host is slow or expensive: 1,000 to 1,000 steps/s a node."


def test_a_thin_line_is_the_bottleneck_if_the_experiment_would_use_more() -> None:
    """2 mbit/s are too little for a node that would send 5, and plenty for one that sends 0.1."""
    labs = Lab("town"), Lab("city"), Lab("farm", mbit=2.0)
    assert swarm_of(*labs).verdict[1] == (
        "The bottleneck: farm sends 2.0 mbit/s, where this experiment would use 5.0; its nodes exchange less often."
    )
    assert swarm_of(*labs, wanted=0.1).verdict[1].startswith("No connection is too slow: ")


def test_of_two_hosts_nobody_knows_whose_line_is_thin() -> None:
    """It takes a third host to tell whose connection is slow."""
    _, lines = swarm_of(Lab("town"), Lab("farm", mbit=2.0)).verdict
    assert lines.startswith("The bottleneck: town to farm carries 2.0 mbit/s")


def test_two_closed_hosts_are_named() -> None:
    """One firewalled host can still connect to the others, but two cannot connect to each other."""
    one = swarm_of(Lab("open"), Lab("home", is_closed=True))
    assert len(one.verdict) == 2
    two = swarm_of(Lab("open"), Lab("home", is_closed=True), Lab("cafe", is_closed=True))
    assert two.verdict[2] == "Neither can dial the other, so they exchange only if introduced: cafe and home."


# -- The table ---------------------------------------------------------------------------------------


def test_a_few_hosts_are_shown_with_every_link() -> None:
    text = shown(swarm_of(Lab("lab1", price=0.5), Lab("lab2"), Lab("home", mbit=9.7, is_closed=True)))
    assert "7.2 M" in text  # 1.00 buys two hours at 1,000 steps/s
    assert "9.7, closed" in text and "100, 20" in text
    assert max(map(len, shown(swarm_of(Lab("lab1"), Lab("lab2")), width=60).splitlines())) <= 60


def test_a_machine_that_others_use_is_said_to_be_busy() -> None:
    """Steps are timed by the wall clock, so a busy host looks slower than it usually is."""
    swarm = swarm_of(Lab("quiet"), Lab("shared"))
    busy = msgspec.structs.replace(swarm.hosts[1], costs=msgspec.structs.replace(COSTS, slowdown=3.0))
    text = shown(msgspec.structs.replace(swarm, hosts=[swarm.hosts[0], busy]))
    assert "busy with something else, so that steps take longer: shared (3.0 times)\n" in text


def test_of_many_hosts_the_median_and_the_worst_line_are_shown() -> None:
    labs = [Lab(f"lab{number}") for number in range(39)]
    text = shown(swarm_of(*labs, Lab("farm", mbit=1.0, is_closed=True)))
    assert "round trip  median 20 ms" in text
    assert "median 100, worst 1.0: " in text and "farm" in text
    assert "39 of 1,560 connections cannot be opened" in text
    assert len(text.splitlines()) < 55


# -- The forecast ------------------------------------------------------------------------------------


def test_a_forecast_with_unequal_machines(tmp_path: Path) -> None:
    """Three nodes run on two hosts, one of which is twice as fast as the other."""
    file = tmp_path / "measured.json"
    file.write_bytes(msgspec.json.encode(swarm_of(Lab("fast", steps_per_s=2_000.0), Lab("two", slots=2))))
    local = plan(EXPERIMENT, nodes=3, seconds=0.2)
    swarm = msgspec.structs.replace(read_measured(file), parameters=local["parameters"])
    found = on_machines(local, EXPERIMENT, swarm, file)
    fast, two = found["machines"]
    # The bounds are loose, because exchanges and evaluations also take time.
    assert two["samples_per_s"] < 16_000 < fast["samples_per_s"] < 64_000
    rate = fast["samples_per_s"] + 2 * two["samples_per_s"]
    assert found["time"]["seconds"] == pytest.approx(EXPERIMENT.train.samples / rate)
    assert found["memory"] == local["memory"]
    text = lines_with_machines(found)
    assert max(map(len, text)) <= 80 and any("two   2 x " in line for line in text)


def test_steps_of_another_model_are_no_forecast(tmp_path: Path) -> None:
    local = {"parameters": 1_000_000, "time": {"batch": 32}}
    with pytest.raises(SpecError, match=r"measured with 44,426 parameters .* and measure again"):
        on_machines(local, EXPERIMENT, swarm_of(Lab("lab1")), tmp_path / "measured.json")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "expected a file that gossip deploy measure has written"),
        ('{"hosts": []}', "expected a file that gossip deploy measure has written"),
        ('{"version": 9, "name": "", "measured_at": 0, "parameters": 1, "batch": 1, "hosts": [], "links": []}',
         "version 9, expected 1"),
        ('{"name": "", "measured_at": 0, "parameters": 1, "batch": 1, "hosts": [], "links": []}',
         "no host's training steps"),
    ],
)  # fmt: skip
def test_a_file_that_is_no_measurement_is_refused(tmp_path: Path, text: str, expected: str) -> None:
    file = tmp_path / "measured.json"
    file.write_text(text)
    with pytest.raises(SpecError, match=expected):
        read_measured(file)


def test_plan_takes_the_file_and_nothing_that_the_file_says(tmp_path: Path) -> None:
    """The file already fixes the number of nodes and their round trips."""
    file = tmp_path / "measured.json"
    spec = str(EXPERIMENTS / "two-machines.toml")
    file.write_bytes(msgspec.json.encode(swarm_of(Lab("lab1"), Lab("lab2", slots=3))))
    words = ["plan", spec, "--measured", str(file), "--seconds", "0.2"]
    done = CliRunner().invoke(cli, words)
    assert "4 nodes on measured machines" in done.output and "lab2  3 x " in done.output, done
    refused = CliRunner().invoke(cli, [*words, "--nodes", "5"])
    assert refused.exit_code == 2 and "--nodes and --measured" in refused.output


# -- Prices ------------------------------------------------------------------------------------------


def test_a_plain_host_may_have_a_price_as_a_rented_one_has() -> None:
    lab, rented = parse_hostfile(
        "lab1 slots=2 price=0.12\ngcp:europe-west4-a type=e2-small hours=2 price=0.02", "hosts"
    )
    assert lab.price == 0.12 and rented.price == 0.02
    with pytest.raises(SpecError, match=r"hosts:1: price=cheap: expected the price of an hour, like price=0\.12"):
        parse_hostfile("lab1 price=cheap", "hosts")
