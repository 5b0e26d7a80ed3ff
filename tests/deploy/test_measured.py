"""Tests what is derived from `gossip deploy measure`: its summary ("verdict"), its table, and a run's forecast."""

import io
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from rich.console import Console

from gossip.builtin.spec import load
from gossip.commands.cli import cli
from gossip.deploy.planning.estimate import plan
from gossip.deploy.planning.forecast import estimate_for_machines, lines_with_machines
from gossip.deploy.planning.measured import HostFigures, LinkFigures, Measured, MeasuredSwarm, read_measured
from gossip.deploy.planning.measured_table import measured_table
from gossip.deploy.planning.verdict import verdict
from gossip.deploy.ssh.hostfile import parse_hostfile
from gossip.errors import SpecError

EXPERIMENTS = Path(__file__).parents[2] / "deploy" / "experiments"
EXPERIMENT = load(EXPERIMENTS / "two-machines.toml")
COSTS = Measured(
    step_s=0.001, slowdown=1.0, exchange_s=0.001, on_trainer_s=0.0005, offer_bytes=9_000.0, answer_bytes=6_000.0,
    blocks=0.25, with_momentum=False, steps=1_000, exchanges=100,
)  # fmt: skip
MBIT = 125_000.0  # bytes in one megabit


@dataclass(frozen=True)
class FakeHost:
    """A made-up host: its steps per second, its bandwidth in mbit/s each way, and its hourly price."""

    name: str
    steps_per_s: float = 1_000.0
    mbit: float = 100.0
    price: float | None = None
    is_closed: bool = False  # blocks incoming connections
    slots: int = 1


def make_swarm(*fake_hosts: FakeHost, required_mbit: float = 5.0) -> MeasuredSwarm:
    """Return the measurements of these hosts. `required_mbit` is the bandwidth that one node would use."""
    hosts = [
        HostFigures(
            host=host.name,
            slots=host.slots,
            threads=1,
            steps_per_s=host.steps_per_s,
            wanted_bytes_per_s=required_mbit * MBIT,
            price_per_hour=host.price,
            steps_per_money=3600 * host.steps_per_s / host.price if host.price else None,
            costs=COSTS,
        )
        for host in fake_hosts
    ]
    links = [
        LinkFigures(
            sender=sender.name,
            receiver=receiver.name,
            round_trip_s=None if receiver.is_closed else 0.02,
            error="no answer" if receiver.is_closed else "",
            bytes_per_s=None if sender.is_closed and receiver.is_closed else min(sender.mbit, receiver.mbit) * MBIT,
        )
        for sender in fake_hosts
        for receiver in fake_hosts
        if sender != receiver
    ]
    swarm = MeasuredSwarm(name="digits", measured_at=0.0, parameters=44_426, batch=32, hosts=hosts, links=links)
    return msgspec.structs.replace(swarm, verdict=verdict(swarm))


def render_table(swarm: MeasuredSwarm, width: int = 100) -> str:
    output = io.StringIO()
    console = Console(file=output, width=width, highlight=False)
    console.print(measured_table(swarm, console))
    return output.getvalue()


# -- The verdict -------------------------------------------------------------------------------------


def test_verdict_names_a_slow_host_and_its_share_of_steps() -> None:
    machines, _ = make_swarm(FakeHost("new"), FakeHost("other"), FakeHost("old", steps_per_s=200.0)).verdict
    assert machines == "old is slow: 200 steps/s per node, against a median of 1,000; it adds 9% of all steps."


def test_verdict_names_a_fast_but_expensive_host() -> None:
    """Twice the steps at six times the price: a step there costs three times as much."""
    machines, _ = make_swarm(
        FakeHost("small", price=0.1), FakeHost("large", steps_per_s=2_000.0, price=0.6), FakeHost("own")
    ).verdict
    assert machines == "large is expensive: a step there costs 3.0 times what it costs on small."


def test_verdict_compares_speed_per_node() -> None:
    machines, _ = make_swarm(FakeHost("one"), FakeHost("four", steps_per_s=4_000.0, slots=4)).verdict
    assert machines == "No host is slow: 1,000 to 1,000 steps/s per node."


@pytest.mark.parametrize(
    ("first_price", "second_price", "expected"),
    [(None, None, "No host is slow: "), (0.1, None, "No host is slow: "), (0.1, 0.1, "No host is slow or expensive: ")],
)
def test_verdict_mentions_cost_only_if_two_hosts_have_prices(
    first_price: float | None, second_price: float | None, expected: str
) -> None:
    """A host is expensive only relative to another host, so a single price allows no conclusion."""
    machines, _ = make_swarm(FakeHost("first", price=first_price), FakeHost("second", price=second_price)).verdict
    assert machines.startswith(expected)


def test_slow_link_is_a_bottleneck_only_below_the_required_rate() -> None:
    """2 mbit/s is too slow for a node that needs 5 mbit/s, but enough for a node that needs 0.1 mbit/s."""
    fake_hosts = FakeHost("town"), FakeHost("city"), FakeHost("farm", mbit=2.0)
    assert make_swarm(*fake_hosts).verdict[1] == (
        "The bottleneck: farm sends 2.0 mbit/s, but this experiment would use 5.0; its nodes exchange less often."
    )
    assert make_swarm(*fake_hosts, required_mbit=0.1).verdict[1].startswith("No connection is too slow: ")


def test_verdict_for_two_hosts_names_the_path() -> None:
    """With only two hosts, either host's connection could be the slow one, so neither host is blamed."""
    _, link_verdict = make_swarm(FakeHost("town"), FakeHost("farm", mbit=2.0)).verdict
    assert link_verdict.startswith("The bottleneck: town to farm carries 2.0 mbit/s")


def test_verdict_names_two_firewalled_hosts() -> None:
    """One firewalled host can still connect to the others, but two cannot connect to each other."""
    one_closed = make_swarm(FakeHost("open"), FakeHost("home", is_closed=True))
    assert len(one_closed.verdict) == 2
    two_closed = make_swarm(FakeHost("open"), FakeHost("home", is_closed=True), FakeHost("cafe", is_closed=True))
    assert two_closed.verdict[2] == "These hosts cannot connect to each other without NAT hole punching: cafe and home."


# -- The table ---------------------------------------------------------------------------------------


def test_table_shows_every_link_of_a_few_hosts() -> None:
    text = render_table(
        make_swarm(FakeHost("lab1", price=0.5), FakeHost("lab2"), FakeHost("home", mbit=9.7, is_closed=True))
    )
    assert "7.2 M" in text  # at 0.5 per hour, one unit of currency buys two hours at 1,000 steps/s
    assert "9.7, closed" in text and "100, 20" in text  # each cell is "mbit/s, round trip in ms"
    assert max(map(len, render_table(make_swarm(FakeHost("lab1"), FakeHost("lab2")), width=60).splitlines())) <= 60


def test_table_marks_a_busy_host() -> None:
    """Steps are timed by the wall clock, so a busy host looks slower than it usually is."""
    swarm = make_swarm(FakeHost("quiet"), FakeHost("shared"))
    busy = msgspec.structs.replace(swarm.hosts[1], costs=msgspec.structs.replace(COSTS, slowdown=3.0))
    text = render_table(msgspec.structs.replace(swarm, hosts=[swarm.hosts[0], busy]))
    assert "busy with something else, so that steps take longer: shared (3.0 times)\n" in text


def test_table_summarizes_the_links_of_many_hosts() -> None:
    fake_hosts = [FakeHost(f"lab{number}") for number in range(39)]
    text = render_table(make_swarm(*fake_hosts, FakeHost("farm", mbit=1.0, is_closed=True)))
    assert "round trip  median 20 ms" in text
    assert "median 100, worst 1.0: " in text and "farm" in text
    assert "39 of 1,560 connections cannot be opened" in text
    assert len(text.splitlines()) < 55


# -- The forecast ------------------------------------------------------------------------------------


def test_forecast_adds_up_the_rates_of_unequal_hosts(tmp_path: Path) -> None:
    """The host "fast" runs one node at 2,000 steps/s. The host "two" runs two nodes at 500 steps/s each."""
    file = tmp_path / "measured.json"
    file.write_bytes(msgspec.json.encode(make_swarm(FakeHost("fast", steps_per_s=2_000.0), FakeHost("two", slots=2))))
    local_estimate = plan(EXPERIMENT, nodes=3, seconds=0.2)
    swarm = msgspec.structs.replace(read_measured(file), parameters=local_estimate["parameters"])
    forecast = estimate_for_machines(local_estimate, EXPERIMENT, swarm, file)
    fast, two_slots = forecast["machines"]
    # With batches of 32, 500 and 2,000 steps/s per node give at most 16,000 and 64,000 samples/s. The actual rates are
    # lower, because model averaging and evaluation also take time.
    assert two_slots["samples_per_s"] < 16_000 < fast["samples_per_s"] < 64_000
    rate = fast["samples_per_s"] + 2 * two_slots["samples_per_s"]
    assert forecast["time"]["seconds"] == pytest.approx(EXPERIMENT.train.samples / rate)
    assert forecast["memory"] == local_estimate["memory"]
    text = lines_with_machines(forecast)
    assert max(map(len, text)) <= 80 and any("two   2 x " in line for line in text)


def test_forecast_rejects_measurements_of_another_model(tmp_path: Path) -> None:
    local_estimate = {"parameters": 1_000_000, "time": {"batch": 32}}
    with pytest.raises(SpecError, match=r"measured with 44,426 parameters .* and measure again"):
        estimate_for_machines(local_estimate, EXPERIMENT, make_swarm(FakeHost("lab1")), tmp_path / "measured.json")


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
def test_read_measured_rejects_an_invalid_file(tmp_path: Path, text: str, expected: str) -> None:
    file = tmp_path / "measured.json"
    file.write_text(text)
    with pytest.raises(SpecError, match=expected):
        read_measured(file)


def test_plan_accepts_the_measured_option_only_without_the_nodes_option(tmp_path: Path) -> None:
    """The file already fixes the number of nodes and their round trips."""
    file = tmp_path / "measured.json"
    spec = str(EXPERIMENTS / "two-machines.toml")
    file.write_bytes(msgspec.json.encode(make_swarm(FakeHost("lab1"), FakeHost("lab2", slots=3))))
    args = ["plan", spec, "--measured", str(file), "--seconds", "0.2"]
    result = CliRunner().invoke(cli, args)
    assert "4 nodes on measured machines" in result.output and "lab2  3 x " in result.output, result
    refused = CliRunner().invoke(cli, [*args, "--nodes", "5"])
    assert refused.exit_code == 2 and "--nodes and --measured" in refused.output


# -- Prices ------------------------------------------------------------------------------------------


def test_hostfile_accepts_a_price_for_any_host() -> None:
    lab, rented = parse_hostfile(
        "lab1 slots=2 price=0.12\ngcp:europe-west4-a type=e2-small hours=2 price=0.02", "hosts"
    )
    assert lab.price == 0.12 and rented.price == 0.02
    with pytest.raises(SpecError, match=r"hosts:1: price=cheap: expected the price of an hour, like price=0\.12"):
        parse_hostfile("lab1 price=cheap", "hosts")
