"""Tests renting machines from fake clouds: what is ordered, what it costs, and that everything is deleted again."""

from __future__ import annotations

import contextlib
import copy
import json
import os
import random
import re
import shutil
import string
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import fake_cloud
import pytest
from click.testing import CliRunner, Result
from processes import wait_until

from gossip.commands.deploy import deploy
from gossip.deploy.clouds import CLOUDS
from gossip.deploy.clouds.cloud import words
from gossip.deploy.rented import fleet, renting
from gossip.deploy.rented.program import run
from gossip.deploy.ssh import wheels
from gossip.deploy.ssh.deployment import StateFolder
from gossip.deploy.ssh.failures import HostError
from gossip.deploy.ssh.hostfile import parse_hostfile
from gossip.errors import SpecError

HOSTS = """\
gcp:europe-west4-a  count=2 type=e2-standard-4 spot hours=6
aws:eu-central-1    count=2 type=c7a.xlarge spot hours=6
azure:westeurope    count=1 type=Standard_D4as_v5 hours=6
"""


class User:
    """Runs `gossip deploy` commands against three fake clouds."""

    def __init__(self, folder: Path, clouds: fake_cloud.Clouds) -> None:
        self.clouds = clouds
        self.programs = folder / "bin"
        self.hosts = folder / "hosts"
        self.hosts.write_text(HOSTS)
        self.up = ["up", "mnist-mlp", "--hosts", str(self.hosts), "--yes"]

    def types(self, *line: str) -> Result:
        return CliRunner().invoke(deploy, list(line))

    def state(self) -> dict[str, Any]:
        with self.clouds.lock:
            return copy.deepcopy(self.clouds.state)

    def change(self, **values: Any) -> None:
        with self.clouds.lock:
            self.clouds.state.update(values)

    def killed(self, *line: str, at: int | str, and_its_shell: bool = True) -> None:
        """Run a command that is killed at one of its cloud calls; see "kill_at" in fake_cloud.py."""
        self.change(commands=[], kill_at=at, kill_all=and_its_shell)
        command = [sys.executable, "-m", "gossip", "deploy", *line]
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=120
        )
        self.change(kill_at=0)
        assert done.returncode == -9, (at, done.stdout, done.stderr)
        wait_until(lambda: not self._has_processes(), 60.0, "the orders that were under way are carried out")

    def _has_processes(self) -> bool:
        """Return whether a program that a killed command has started still runs. They inherit this test's PATH."""
        for environment in Path("/proc").glob("[0-9]*/environ"):
            with contextlib.suppress(OSError):
                if bytes(self.programs) in environment.read_bytes():
                    return True
        return False


@pytest.fixture
def user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[User]:
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("GOSSIP_DEPLOY_STATE", str(tmp_path / "state"))
    monkeypatch.setattr(fleet, "QUIET_S", 0.0)  # the fake clouds list every order immediately
    monkeypatch.setattr(fleet, "POLL_EVERY_S", 0.05)
    monkeypatch.setattr(renting, "POLL_EVERY_S", 0.05)
    monkeypatch.setattr(renting, "BOOT_S", 0.0)  # nothing boots here
    monkeypatch.setattr(wheels, "_package", lambda: iter(()))  # nor is anything installed
    with fake_cloud.clouds(tmp_path / "bin") as clouds:
        yield User(tmp_path, clouds)


def test_a_line_may_stand_for_machines_that_are_not_there_yet() -> None:
    """ "gcp:22" is still an ordinary host named gcp, with a port."""
    hosts = parse_hostfile(f"lab1\n{HOSTS}gcp:22\naws:eu-central-1 type=c7g.large hours=1 slots=2 closed", "hosts")
    names = [host.target for host in hosts]
    assert names == [
        *("lab1", "gcp-europe-west4-a-0", "gcp-europe-west4-a-1", "aws-eu-central-1-0", "aws-eu-central-1-1"),
        *("azure-westeurope-0", "gcp", "aws-eu-central-1-2"),
    ]
    last = hosts[-1].rental
    assert last is not None and (last.type, last.hours, last.spot, last.closed) == ("c7g.large", 1.0, False, True)
    assert hosts[-1].slots == 2 and hosts[6].port == 22


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("aws:eu-central-1 hours=6", "has no type=: say which machine, like type=c7a.xlarge"),
        ("aws:eu-central-1 type=c7a.xlarge", "has no hours=: say after how many hours each machine ends itself"),
        ("azure:westeurope type=x hours=30", "hours=30: expected a number above 0, at most 23"),
        ("gcp:europe_west type=x hours=3", "expected a zone, like europe-west4-a"),
        ("gcp:europe-west4 type=x hours=3", "expected a zone, like europe-west4-a"),
        ("aws:eu-central-1b type=x hours=3", "expected a region, like eu-central-1"),
        ("gcp:europe-west4-a type=x hours=3 listen=8000", "'listen=8000': a line with gcp: takes count= type= hours="),
        ("gcp:europe-west4-a type=x hours=3 partition=cpu", "'partition=cpu': a line with gcp: takes count="),
        ("gcp:europe-west4-a typ=x hours=3", "'typ=x': a line with gcp: takes count="),
        ("azure:West Europe type=x hours=3", "'Europe': a line with azure: takes"),
        ("azure:West Europe type=x hours=3", "a location is one word, like westeurope"),
        (
            "hetzner:fsn1 type=x hours=3",
            "'hetzner:fsn1' is not a host; expected HOST or HOST:PORT, or one of gcp:ZONE",
        ),
        (
            "gcp: europe-west4-a type=x hours=3",
            "'gcp:' is not a host; expected HOST or HOST:PORT, or one of gcp:ZONE",
        ),
        ("lab1 hours=3", "'hours=3' goes with gcp:ZONE aws:REGION azure:LOCATION slurm:HOST pbs:HOST only"),
        ("gcp:europe-west4-a type=x hours=3 hours=4", "hours is given twice"),
        ("gcp:europe-west4-a type=--project=other hours=3", "type=--project=other: expected one word"),
        ("gcp:europe-west4-a type=x hours=3 count=0", "count=0: expected a whole number from 1 to 256"),
    ],
)
def test_a_wrong_line_about_machines_to_rent(line: str, expected: str) -> None:
    with pytest.raises(SpecError) as raised:
        parse_hostfile(f"lab0\n{line}", "hosts")
    assert str(raised.value).startswith("hosts:2: ") and expected in str(raised.value)


@pytest.mark.parametrize("name", CLOUDS)
def test_a_cloud_is_a_whole_table(name: str) -> None:
    """A value also stays one argument, whatever it contains."""
    cloud = CLOUDS[name]
    values = {key: f"{key} --evil" for key in fleet_values()}
    orders = (
        *cloud.open,
        f"{cloud.create} {cloud.spot}",
        cloud.limit,
        cloud.undo,
        cloud.list,
        cloud.delete,
        *cloud.close,
    )
    for command in orders:
        line = words(cloud, command, values, ["one", "two"])
        assert "--evil" not in line and "{" not in "".join(line).replace("[{", "").replace(",{", "")


def fleet_values() -> list[str]:
    """Return the placeholders that the docstring of cloud.py lists."""
    text = sys.modules["gossip.deploy.clouds.cloud"].__doc__ or ""
    return [field for _, field, _, _ in string.Formatter().parse(text) if field]


def test_up_twice_then_down(user: User) -> None:
    """The second up orders nothing, and after down nothing is left: no machine, group or firewall rule."""
    first = user.types(*user.up)
    assert "5 machines to rent; the price of" in first.output
    machines = user.state()["machines"]
    assert all(one["ends"] for one in machines.values())
    assert {(one["cloud"], one["place"], one["spot"]) for one in machines.values()} == {
        ("gcloud", "europe-west4-a", True),
        ("aws", "eu-central-1", True),
        ("az", "westeurope", False),
    }
    assert len({one["label"] for one in machines.values()}) == 1 and len(machines) == 5
    user.change(commands=[])
    user.types(*user.up)
    assert user.state()["machines"] == machines
    assert not [line for line in user.state()["commands"] if "create" in line or "run-instances" in line]

    down = user.types("down")
    assert "nothing rented is left" in down.output and down.exit_code == 0, down.output
    assert (user.state()["machines"], user.state()["others"]) == ({}, [])


def test_nothing_is_rented_without_a_yes(user: User) -> None:
    """--dry-run rents nothing either, and prints the commands instead."""
    refused = user.types(*user.up[:-1])
    assert refused.exit_code != 0 and "--yes" in refused.output
    dry = user.types(*user.up[:-1], "--dry-run")
    orders = [line for line in dry.output.splitlines() if re.search("instances create|run-instances|vm create", line)]
    assert len(orders) == 5 and "--max-run-duration=21600s --instance-termination-action=DELETE" in orders[0]
    assert user.state()["machines"] == {}


def test_where_a_cloud_does_not_answer_nothing_is_ordered(user: User) -> None:
    """The cause, such as a missing login, is reported before the confirmation, and `down` has nothing to wait for."""
    user.change(refusals=[("^(gcloud|az) ", "ERROR: gcloud auth login, or az login"), ("^aws ", "no such endpoint")])
    dry = user.types(*user.up, "--dry-run")
    assert dry.exit_code == 0 and "run-instances" in dry.output
    said = user.types(*user.up)
    assert said.exit_code == 1 and "to rent" not in said.output
    for reason in ("a-0  failed: Google Cloud: you are not logged in", "1-1  failed: Amazon EC2: no such endpoint"):
        assert reason in said.output
    assert "is not rented now; up rents one" in user.types("status").output
    assert user.types("down").exit_code == 0

    user.change(refusals=[("^az ", "ERROR: Please run 'az login'")])
    said = user.types(*user.up)
    assert "cannot rent all: Microsoft Azure: you are not logged in" in said.output
    assert "4 machines to rent" in said.output and len(user.state()["machines"]) == 4


def test_a_dry_run_without_orders_says_why(user: User) -> None:
    """Either all machines exist, or a cloud that may have some does not answer."""
    user.types(*user.up)
    assert "nothing to rent" in user.types(*user.up, "--dry-run").output
    user.change(refusals=[("^az ", "ERROR: Please run 'az login'")], machines={})
    dry = user.types(*user.up, "--dry-run")
    assert (
        dry.exit_code == 1
        and "cannot tell whether some of these machines are rented already: Microsoft Azure: you are" in dry.output
    )
    assert "run-instances" in dry.output and "az vm create" not in dry.output


def test_a_closed_machine_does_not_close_the_others_at_its_place(user: User) -> None:
    line = HOSTS.splitlines()[0]
    user.hosts.write_text(f"{line}\n{line} closed")
    user.types(*user.up)
    assert any("--allow=tcp:7700-7763" in command for command in user.state()["commands"])


def test_a_refused_list_is_not_blamed_on_a_kind_of_machine(user: User) -> None:
    user.hosts.write_text(HOSTS.splitlines()[1])
    user.change(refusals=[("^aws ", "An error occurred (UnsupportedOperation)")])
    assert "Amazon EC2: An error occurred (UnsupportedOperation)" in user.types(*user.up).output


def test_what_was_taken_away_is_replaced(user: User) -> None:
    """The replacement gets the same name and nodes, and nothing else is ordered."""
    user.types(*user.up)
    before = user.state()["machines"]
    gone = sorted(before)[0]
    user.change(machines={name: one for name, one in before.items() if name != gone}, commands=[])
    again = user.types(*user.up)
    assert "1 machine to rent" in again.output
    assert user.state()["machines"].keys() == before.keys()


def test_what_was_switched_off_makes_room(user: User) -> None:
    """A machine that Azure has shut down, or that was stopped by hand, still occupies its name."""
    user.types(*user.up)
    before = user.state()["machines"]
    user.change(machines={name: one | {"is_off": True} for name, one in before.items()})
    assert "5 machines to rent" in user.types(*user.up).output
    assert user.state()["machines"] == before


@pytest.mark.parametrize("order", ["create", "auto-shutdown"])
def test_an_order_that_failed_leaves_no_machine(user: User, order: str) -> None:
    """Azure may have created the machine despite the error, and it would have no shutdown time."""
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.change(refusals=[(f"^az vm {order}", "ERROR: (ServiceUnavailable) later")])
    said = " ".join(user.types(*user.up).output.split())
    assert "ServiceUnavailable" in said and "anything it had already created was deleted" in said
    assert any(line[:3] == ["az", "vm", "delete"] for line in user.state()["commands"])
    assert user.state()["machines"] == {}
    user.change(refusals=[(f"^az vm ({order}|delete)", "ERROR: (ServiceUnavailable) later")])
    assert "the machine may be running anyway, without a shutdown time: run down" in " ".join(
        user.types(*user.up).output.split()
    )


def test_an_end_that_is_refused_once_is_ordered_again(user: User) -> None:
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.change(refuse_once=["^az vm auto-shutdown"])
    user.types(*user.up)
    assert [machine["ends"] for machine in user.state()["machines"].values()] == [True]


@pytest.mark.parametrize(("age_h", "end_in_h"), [(2, 4), (20, 0.5)])
def test_a_machine_that_is_not_known_to_end_is_given_its_end(
    user: User, tmp_path: Path, age_h: float, end_in_h: float
) -> None:
    """The markers may be lost, or an earlier version was killed before it scheduled the shutdown.

    The shutdown is scheduled once, for the end of the rental. If that has passed, half an hour is left to collect the
    models.
    """
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.types(*user.up)
    shutil.rmtree(tmp_path / "state" / "mnist-mlp" / "ends")
    now = datetime.now(UTC)
    made = (now - timedelta(hours=age_h)).isoformat()
    machines = {name: one | {"ends": False, "made": made} for name, one in user.state()["machines"].items()}
    user.change(machines=machines, commands=[])
    state = StateFolder(tmp_path / "state", "mnist-mlp")
    fleet.Fleet(state, state.load()).refresh(sets_shutdown=False)
    assert user.state()["machines"] == machines

    user.change(refusals=[("^az vm auto-shutdown", "ERROR: (ServiceUnavailable) later")])
    assert "has no shutdown time, and none can be set: Microsoft Azure: ERROR: (Serv" in user.types("status").stderr
    user.change(refusals=[], commands=[])
    for _ in range(2):
        user.types("status")
    assert all(machine["ends"] for machine in user.state()["machines"].values())
    (order,) = [line for line in user.state()["commands"] if "auto-shutdown" in line]
    expected = now + timedelta(hours=end_in_h)
    assert order[-1] in [(expected + timedelta(minutes=late)).strftime("%H%M") for late in range(3)]


def test_add_rents_what_it_adds(user: User) -> None:
    """It does not replace preempted machines, since it would start no nodes on them."""
    user.types(*user.up)
    user.change(machines={})
    said = user.types("add", "aws:eu-central-1", "type=c7a.large", "hours=1", "--yes")
    assert "1 machine to rent" in said.output
    assert len(user.state()["machines"]) == 1


def test_no_machine_is_rented_for_a_run_that_is_over(user: User, tmp_path: Path) -> None:
    """After `down` the models are stored locally, and a new machine would only cost money."""
    user.types(*user.up)
    user.types("down")
    run = tmp_path / "state" / "mnist-mlp" / "kept" / "gcp-europe-west4-a-0" / "nodes" / "n0" / "run"
    run.mkdir(parents=True)
    (run / "run.json").write_text('{"result": {"outcome": "finished"}}')
    assert "the run is over, so no machine is rented" in user.types(*user.up).output
    assert user.state()["machines"] == {}


def test_status_works_while_it_goes_down(user: User, tmp_path: Path) -> None:
    """`down` aborts a concurrent `up`, but not `status` or `logs`."""
    user.types(*user.up)
    with StateFolder(tmp_path / "state", "mnist-mlp").going_down():
        assert "down was called" not in user.types("status").output
        assert "down was called" in user.types(*user.up).output


@pytest.mark.parametrize(
    ("refusal", "expected"),
    [
        (("aws", "An error occurred (VcpuLimitExceeded) when calling"), "Amazon EC2: your quota is used up"),
        (("aws", "(InsufficientInstanceCapacity) when calling"), "Amazon EC2: c7a.xlarge is sold out in eu-central-1"),
        (("aws", "(InvalidParameterValue): Invalid InstanceType"), "Amazon EC2: eu-central-1 has no c7a.xlarge"),
        (("aws", "Error loading SSO Token: Token has expired"), "Amazon EC2: you are not logged in: aws sso login"),
        (("aws", "(UnauthorizedOperation) when calling"), "Amazon EC2: your account is not allowed to do that"),
        (("gcloud", "ERROR: Quota 'CPUS' exceeded.  Limit: 8.0"), "Google Cloud: your quota is used up"),
        (("gcloud", "ERROR: no account.\n  $ gcloud auth login"), "Google Cloud: you are not logged in: gcloud auth"),
        (("gcloud", "The zone does not have enough resources available"), "Google Cloud: c7a.xlarge is sold out"),
        (("az ", "ERROR: Please run 'az login' to setup account."), "Microsoft Azure: you are not logged in: az login"),
        (("az ", "(SkuNotAvailable) The requested VM size"), "Microsoft Azure: c7a.xlarge is not available in"),
    ],
)
def test_a_refusal_is_one_sentence_with_what_to_do(user: User, refusal: tuple[str, str], expected: str) -> None:
    user.change(refusals=[refusal])
    values = dict.fromkeys(fleet_values(), "x") | {"place": "eu-central-1", "type": "c7a.xlarge"}
    cloud = next(one for one in CLOUDS.values() if one.title == expected.partition(":")[0])
    with pytest.raises(HostError) as raised:
        run(cloud, cloud.create, values)
    assert str(raised.value).startswith(expected) and "\n" not in str(raised.value)


def test_where_one_cloud_refuses_the_others_go_on(user: User) -> None:
    """An exhausted quota results in a smaller swarm, and the output names the missing machine."""
    user.change(refusals=[("run-instances.*n3", "An error occurred (VcpuLimitExceeded) when calling RunInstances")])
    said = " ".join(user.types(*user.up).output.split())
    assert "aws-eu-central-1-1 failed: Amazon EC2: your quota is used up" in said, said
    assert len(user.state()["machines"]) == 4


def test_a_cloud_whose_program_is_missing(user: User) -> None:
    (user.programs / "az").unlink()
    if shutil.which("az"):
        pytest.skip("this machine has an az of its own")
    assert "az is not installed on this machine" in " ".join(user.types(*user.up).output.split())


@pytest.mark.parametrize(
    "why", ["Required 'compute.instances.list' permission for 'projects/p'", "zone is unreachable"]
)
def test_a_list_that_may_lack_some_does_not_say_that_they_are_gone(
    user: User, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """gcloud succeeds with an incomplete listing. Running machines would count as gone, and be rented again."""
    monkeypatch.setattr(fleet, "END_WITHIN_S", 0.0)
    user.hosts.write_text(HOSTS.splitlines()[0])
    user.types(*user.up)
    user.change(unseen=why)
    again = user.types(*user.up).output
    assert "to rent" not in again and why in " ".join(again.split()), again
    down = user.types("down", "--purge")
    assert down.exit_code == 1 and "machines are deleted; still there: perhaps nothing (Google Cloud: " in down.output
    assert len(user.state()["machines"]) == 2
    monkeypatch.setattr(fleet, "END_WITHIN_S", 60.0)
    user.change(unseen="")
    assert "nothing rented is left" in user.types("down", "--purge").output
    assert (user.state()["machines"], user.state()["others"]) == ({}, [])


@pytest.mark.parametrize("name", ["gcloud", "aws", "az"])
def test_an_account_that_has_none_does_not_say_that_they_are_gone(user: User, name: str) -> None:
    """The user has switched projects. The new one lists no machines, although they are still running."""
    user.hosts.write_text(HOSTS.splitlines()[["gcloud", "aws", "az"].index(name)])
    user.types(*user.up)
    machines = user.state()["machines"]
    user.change(accounts={name: "theirs"})
    again = " ".join(user.types(*user.up).output.split())
    assert "to rent" not in again and "now uses theirs, but the machines were rented with ours: " in again, again
    down = user.types("down", "--purge")
    assert down.exit_code == 1 and "cannot confirm that all rented machines are deleted" in down.output
    assert user.state()["machines"] == machines
    user.change(accounts={})
    assert "nothing rented is left" in user.types("down", "--purge").output


def test_a_run_is_not_given_up_because_a_cloud_does_not_answer(user: User, tmp_path: Path) -> None:
    """Without the machine's address its run cannot be saved, and the outage may be brief."""
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.types(*user.up)
    file = tmp_path / "state" / "mnist-mlp" / "state.json"
    state = json.loads(file.read_text())
    state["unreached"], state["hosts"][0]["ssh_options"] = [], []  # its nodes run
    file.write_text(json.dumps(state))
    user.change(refusals=[("^az vm list", "ERROR: (ServiceUnavailable) later")])
    down = " ".join(user.types("down").output.split())
    assert "ServiceUnavailable" in down and "the rented machines are kept" in down
    assert len(user.state()["machines"]) == 1


def test_a_subscription_that_is_not_found_is_no_group_that_is_gone(user: User) -> None:
    """Only Azure's ResourceGroupNotFound means that nothing is left."""
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.types(*user.up)
    user.change(refusals=[("^az ", "ERROR: (SubscriptionNotFound) The subscription 'x' could not be found.")])
    assert "SubscriptionNotFound" in " ".join(user.types(*user.up).output.split())


BETWEEN = "az vm create"  # after this command the machine exists, but has no shutdown time


@pytest.mark.slow
def test_killed_between_two_orders_its_machine_ends_though_nobody_comes_back(user: User) -> None:
    """The user may close the terminal and never run another command."""
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.killed(*user.up, at=BETWEEN, and_its_shell=False)
    wait_until(lambda: all(one["ends"] for one in user.state()["machines"].values()), 60.0, "the shutdown is scheduled")
    assert len(user.state()["machines"]) == 1


@pytest.mark.slow
@pytest.mark.parametrize("following", ["up", "status"])
def test_after_a_power_cut_between_two_orders_the_next_command_orders_the_end(user: User, following: str) -> None:
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.killed(*user.up, at=BETWEEN)
    assert [one["ends"] for one in user.state()["machines"].values()] == [False]
    user.types(*(user.up if following == "up" else ["status"]))
    assert [one["ends"] for one in user.state()["machines"].values()] == [True]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_killed_at_any_point_the_next_command_leaves_no_machine_without_an_end(user: User, seed: int) -> None:
    """`up` or `down` gets SIGKILL just before or just after a cloud command."""
    draw = random.Random(seed)
    sign = draw.choice((-1, 1))
    if seed % 2:
        user.killed(*user.up, at=sign * draw.randint(1, 22))
    else:
        user.types(*user.up)
        user.killed("down", at=sign * draw.randint(1, 9))
    user.types(*draw.choice((user.up, ["status"])))
    assert all(machine["ends"] for machine in user.state()["machines"].values())
    down = user.types("down")
    assert down.exit_code == 0, down.output
    assert (user.state()["machines"], user.state()["others"]) == ({}, [])


@pytest.mark.slow
def test_down_stops_an_up_that_is_still_at_work(user: User, monkeypatch: pytest.MonkeyPatch) -> None:
    """Somebody sees what it costs, and types down in another window."""
    up = subprocess.Popen(
        [sys.executable, "-m", "gossip", "deploy", *user.up],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    wait_until(lambda: len(user.state()["machines"]) == 5, 60.0, "all machines are ordered")
    assert user.types("down").exit_code == 0
    assert "down was called meanwhile" in up.communicate(timeout=60)[0]
    assert (user.state()["machines"], user.state()["others"]) == ({}, [])
