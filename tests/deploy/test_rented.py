"""Tests renting machines from fake clouds: what is ordered, what it costs, and that everything is deleted again."""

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
import msgspec
import pytest
from click.testing import CliRunner, Result
from rich.console import Console

from gossip.builtin.spec import load
from gossip.commands.deploy import deploy
from gossip.deploy.clouds import CLOUDS
from gossip.deploy.clouds.cloud import build_command
from gossip.deploy.rented import fleet, renting
from gossip.deploy.rented.cloud_cli import run
from gossip.deploy.rented.system import choose_system
from gossip.deploy.ssh import wheels
from gossip.deploy.ssh.deployment import StateFolder
from gossip.deploy.ssh.failures import HostError
from gossip.deploy.ssh.hostfile import parse_hostfile
from gossip.deploy.ssh.rental import Rental
from gossip.errors import SpecError
from gossip.sim.costs import modelled_upload
from gossip.util.units import format_bytes
from harness.live.processes import wait_until

HOSTS = """\
gcp:europe-west4-a  count=2 type=e2-standard-4 spot hours=6
aws:eu-central-1    count=2 type=c7a.xlarge spot hours=6
azure:westeurope    count=1 type=Standard_D4as_v5 hours=6
"""
GOOGLE_NAME = r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?"  # Compute Engine's rule for the names of resources


class User:
    """Runs `gossip deploy` commands against three fake clouds."""

    def __init__(self, folder: Path, clouds: fake_cloud.Clouds) -> None:
        self.clouds = clouds
        self.programs = folder / "bin"
        self.hosts = folder / "hosts"
        self.hosts.write_text(HOSTS)
        self.up = ["up", "mnist-mlp", "--hosts", str(self.hosts), "--yes"]

    def invoke(self, *args: str) -> Result:
        return CliRunner().invoke(deploy, list(args))

    def state(self) -> dict[str, Any]:
        with self.clouds.lock:
            return copy.deepcopy(self.clouds.state)

    def set_state(self, **values: Any) -> None:
        with self.clouds.lock:
            self.clouds.state.update(values)

    def invoke_and_kill(self, *args: str, at: int | str, kill_shell: bool = True) -> None:
        """Run a command that is killed at one of its cloud calls; see "kill_at" in fake_cloud.py."""
        self.set_state(commands=[], kill_at=at, kill_all=kill_shell)
        command = [sys.executable, "-m", "gossip", "deploy", *args]
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=120
        )
        self.set_state(kill_at=0)
        assert result.returncode == -9, (at, result.stdout, result.stderr)
        wait_until(lambda: not self._has_processes(), 60.0, "the cloud commands in progress have finished")

    def _has_processes(self) -> bool:
        """Return whether any child of a killed command is still running. Children are recognized by their PATH."""
        for environment in Path("/proc").glob("[0-9]*/environ"):
            with contextlib.suppress(OSError):
                if bytes(self.programs) in environment.read_bytes():
                    return True
        return False


@pytest.fixture
def user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[User]:
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("GOSSIP_DEPLOY_STATE", str(tmp_path / "state"))
    monkeypatch.setattr(fleet, "DELETE_CONFIRM_S", 0.0)  # the fake clouds list every order immediately
    monkeypatch.setattr(fleet, "POLL_EVERY_S", 0.05)
    monkeypatch.setattr(renting, "POLL_EVERY_S", 0.05)
    monkeypatch.setattr(renting, "BOOT_TIMEOUT_S", 0.0)  # the fake machines never boot
    monkeypatch.setattr(renting, "GPU_BOOT_TIMEOUT_S", 0.0)
    monkeypatch.setattr(wheels, "_package_files", lambda: iter(()))  # nothing is installed, so an empty wheel suffices
    with fake_cloud.clouds(tmp_path / "bin") as clouds:
        yield User(tmp_path, clouds)


def test_cloud_line_expands_to_numbered_hosts() -> None:
    """A line such as "gcp:22" is still an ordinary host named gcp, with a port."""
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
        ("aws:eu-central-1 type=c7a.xlarge", "has no hours=: say after how many hours each machine shuts down"),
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
        ("gcp:europe-west4-a type=x hours=3 disk=1TB", "disk=1TB: expected a whole number from 1 to 4095"),
    ],
)
def test_invalid_cloud_line_is_explained(line: str, expected: str) -> None:
    with pytest.raises(SpecError) as raised:
        parse_hostfile(f"lab0\n{line}", "hosts")
    assert str(raised.value).startswith("hosts:2: ") and expected in str(raised.value)


@pytest.mark.parametrize("name", CLOUDS)
def test_cloud_commands_use_only_documented_placeholders(name: str) -> None:
    """In addition, each placeholder's value stays one argument, even if it contains spaces or options."""
    cloud = CLOUDS[name]
    values = {key: f"{key} --evil" for key in placeholder_names()}
    templates = (
        *cloud.setup,
        f"{cloud.create} {cloud.spot} {cloud.disk} {cloud.gpu_options}",
        cloud.schedule_shutdown,
        cloud.delete_by_name,
        cloud.list,
        cloud.start,
        cloud.stop,
        cloud.limit_run_time,
        cloud.list_requests,
        cloud.cancel_requests,
        cloud.delete,
        *cloud.teardown,
    )
    for command in templates:
        line = build_command(cloud, command, values, ["one", "two"])
        assert "--evil" not in line and "{" not in "".join(line).replace("[{", "").replace(",{", "").replace("={", "")


def placeholder_names() -> list[str]:
    """Return the placeholders that the docstring of cloud.py lists."""
    text = sys.modules["gossip.deploy.clouds.cloud"].__doc__ or ""
    return [field for _, field, _, _ in string.Formatter().parse(text) if field]


def test_up_is_idempotent_and_down_deletes_everything(user: User) -> None:
    """The second up orders nothing, and after down nothing is left: no machine, group or firewall rule."""
    first = user.invoke(*user.up)
    assert "5 machines to rent; the price of" in first.output
    assert "Then its disk costs about 9 USD a month, until gossip deploy down" in " ".join(first.output.split())
    gigabytes = 5 * 6 * 3600 * modelled_upload(load("mnist-mlp")) / 1e9
    assert f"send up to about {format_bytes(gigabytes * 1e9)}" in " ".join(first.output.split())
    machines = user.state()["machines"]
    assert all(machine["has_shutdown"] for machine in machines.values())
    assert {(machine["cloud"], machine["place"], machine["spot"]) for machine in machines.values()} == {
        ("gcloud", "europe-west4-a", True),
        ("aws", "eu-central-1", True),
        ("az", "westeurope", False),
    }
    assert len({machine["label"] for machine in machines.values()}) == 1 and len(machines) == 5
    user.set_state(commands=[])
    user.invoke(*user.up)
    assert user.state()["machines"] == machines
    assert not [line for line in user.state()["commands"] if "create" in line or "run-instances" in line]

    down = user.invoke("down")
    assert "no rented machines remain" in down.output and down.exit_code == 0, down.output
    assert (user.state()["machines"], user.state()["resources"]) == ({}, [])


@pytest.mark.parametrize(
    ("cloud", "kind", "gpus", "image"),
    [
        ("aws", "g6.xlarge", "1 x L4", "x86_64/base-oss-nvidia"),
        ("aws", "g7e.12xlarge", "2 x RTX PRO 6000", "x86_64/base-oss-nvidia"),
        ("aws", "g5g.metal", "2 x T4G", "arm64/base-oss-nvidia"),
        ("aws", "p3.2xlarge", "NVIDIA", "no driver"),
        ("aws", "g6f.large", "NVIDIA", "no driver"),
        ("aws", "g4ad.xlarge", "None", "no driver"),
        ("aws", "trn1.2xlarge", "None", "no driver"),
        ("aws", "c7g.large", "None", "debian/release/12/latest/arm64"),
        ("gcp", "g2-standard-32", "1 x L4", "amd64-with-nvidia"),
        ("gcp", "a2-megagpu-16g", "16 x A100", "amd64-with-nvidia"),
        ("gcp", "g4-standard-12", "NVIDIA", "no driver"),
        ("gcp", "ct6e-standard-4t", "None", "no driver"),
        ("gcp", "g1-small", "None", "debian-12"),
        ("azure", "standard_nc48ads_a100_v4", "2 x A100", "ubuntu-hpc"),
        ("azure", "Standard_NV36ads_A10_v5", "NVIDIA", "no driver"),
        ("azure", "Standard_ND96isr_MI300X_v5", "None", "no driver"),
        ("azure", "Standard_NV8as_v4", "None", "no driver"),
        ("azure", "Standard_D4as_v5", "None", "debian-12"),
    ],
)
def test_machine_type_decides_gpus_image_and_disk(cloud: str, kind: str, gpus: str, image: str) -> None:
    rental = Rental(cloud=cloud, place="", type=kind, hours=1)
    system = choose_system(rental, runs_program=True)
    assert (str(rental.gpus), rental.has_gpus) == (gpus, gpus != "None")
    assert image in ("no driver" if system.warning else system.image.name)
    assert system.disk_gb == (200 if rental.has_gpus else 50)
    assert system.expects_driver == (rental.has_gpus and not system.warning)


@pytest.mark.slow  # make test installs no moto
def test_gpu_counts_on_aws_match_the_mocks_copy_of_the_catalogue() -> None:
    catalogue = pytest.importorskip("moto.ec2.models.instance_types").INSTANCE_TYPES
    for kind, description in catalogue.items():
        (listed,) = description.get("GpuInfo", {}).get("Gpus", [{}])
        gpus = CLOUDS["aws"].gpus_of(kind)
        assert (gpus is not None) == (listed.get("Manufacturer") == "NVIDIA"), kind
        assert gpus is None or gpus.count in (0, listed["Count"]), kind


def test_rental_that_version_0_7_has_stored_keeps_its_image_and_disk() -> None:
    stored = '{"cloud":"aws","place":"eu-central-1","type":"g6.xlarge","hours":1,"image":"ami-1"}'
    system = choose_system(msgspec.json.decode(stored, type=Rental), runs_program=False)
    assert (system.image.name, system.disk_gb, system.expects_driver) == ("ami-1", 0, False)


def test_gpu_machines_are_shown_and_ordered_with_driver_and_disk(user: User) -> None:
    """On EC2, the disk grows only if it is named as in the image, for which the cloud may have to be asked."""
    user.hosts.write_text(
        "gcp:europe-west4-a type=g2-standard-24 hours=1\n"
        "azure:westeurope type=Standard_NC24ads_A100_v4 hours=1\n"
        "aws:eu-central-1 type=g6.xlarge hours=1\n"
        "aws:eu-central-1 type=g4ad.xlarge hours=1 disk=30GB\n"
        "aws:eu-central-1 type=g5.xlarge hours=1 disk=300 image=ami-mine\n"
        "aws:eu-central-1 type=g5.xlarge hours=1 disk=400 image=resolve:ssm:/my/debian\n"
        "aws:eu-central-1 type=g5.xlarge hours=1 image=ami-plain\n"
    )
    commands = user.invoke(*user.up, "--dry-run").output
    assert "--boot-disk-size=200GB --maintenance-policy=TERMINATE" in commands
    assert "--os-disk-size-gb 200 --security-type Standard" in commands
    output = " ".join(user.invoke(*user.up).output.split())
    assert "g2-standard-24 2 x L4 Ubuntu 24.04 with NVIDIA 580 200 GB" in output
    assert "g5.xlarge 1 x A10G ami-plain default" in output
    assert "g4ad.xlarge: gossip knows no image with a driver for its accelerators" in output
    assert sorted(machine["disk_gb"] for machine in user.state()["machines"].values()) == [0, 30, *[200] * 3, 300, 400]


def test_google_machine_with_scratch_disks_can_be_stopped_by_its_time_limit(user: User) -> None:
    """Google refuses the order without a further option, and refuses that option for other types."""
    user.hosts.write_text("gcp:us-central1-a type=a3-highgpu-8g hours=1\ngcp:us-central1-a type=a2-highgpu-1g hours=1")
    user.invoke(*user.up)
    assert [machine["has_shutdown"] for machine in user.state()["machines"].values()] == [True, True]


def test_down_cancels_the_spot_request_of_a_machine_that_was_deleted_by_hand(user: User) -> None:
    """Amazon would otherwise keep launching replacements."""
    user.hosts.write_text(HOSTS.splitlines()[1])
    user.invoke(*user.up)
    assert len(user.state()["requests"]) == 2
    user.set_state(machines=dict([user.state()["machines"].popitem()]))
    assert user.invoke("down").exit_code == 0
    assert (user.state()["machines"], user.state()["requests"]) == ({}, {})


def test_unknown_traffic_is_warned_of_without_a_figure(user: User, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody knows beforehand how much a user's program sends."""
    console = Console(record=True, width=300)
    monkeypatch.setattr(
        "gossip.commands.renting.print_rental_costs",
        lambda machines, hosts, *_: renting.print_rental_costs(machines, hosts, console, 0.0),
    )
    user.invoke(*user.up[:-1])
    text = console.export_text()
    assert "Clouds bill each GB" in text and "send up to" not in text


def test_up_rents_nothing_without_confirmation(user: User) -> None:
    """--dry-run rents nothing either, and prints the commands instead."""
    refused = user.invoke(*user.up[:-1])
    assert refused.exit_code != 0 and "--yes" in refused.output
    dry_run = user.invoke(*user.up[:-1], "--dry-run")
    orders = [
        line for line in dry_run.output.splitlines() if re.search("instances create|run-instances|vm create", line)
    ]
    assert len(orders) == 5 and "--max-run-duration=21600s --instance-termination-action=STOP" in orders[0]
    assert user.state()["machines"] == {}


def test_programs_in_folders_of_one_name_keep_their_machines_apart(
    user: User, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two people share a cloud account. The second gets machines of their own, and `down` deletes only those."""
    monkeypatch.delenv("GOSSIP_DEPLOY_STATE")
    up = ["up", "--hosts", str(user.hosts), "--yes", "--", "python", "train.py"]
    machines = []
    for person in ("first", "second"):
        project = tmp_path / person / "project"
        project.mkdir(parents=True)
        (project / "train.py").write_text("print(1)\n")
        monkeypatch.chdir(project)
        dry_run = user.invoke("up", "--dry-run", *up[1:]).output
        rules = re.findall(r"firewall-rules create (\S+)", dry_run)
        assert rules and all(re.fullmatch(GOOGLE_NAME, rule) for rule in rules), dry_run
        user.invoke(*up)
        assert "nothing to rent" in user.invoke("up", "--dry-run", *up[1:], "--corrected").output
        machines.append(user.state()["machines"].keys())
    assert [len(names) for names in machines] == [5, 10]
    assert user.invoke("down").exit_code == 0
    assert user.state()["machines"].keys() == machines[0]


def test_up_rents_nothing_from_a_cloud_that_cannot_be_listed(user: User) -> None:
    """The cause, such as a missing login, is reported before the confirmation, and `down` has nothing to wait for."""
    user.set_state(refusals=[("^(gcloud|az) ", "ERROR: gcloud auth login, or az login"), ("^aws ", "no such endpoint")])
    dry_run = user.invoke(*user.up, "--dry-run")
    assert dry_run.exit_code == 0 and "run-instances" in dry_run.output
    result = user.invoke(*user.up)
    assert result.exit_code == 1 and "to rent" not in result.output
    for reason in ("a-0  failed: Google Cloud: you are not logged in", "1-1  failed: Amazon EC2: no such endpoint"):
        assert reason in result.output
    assert "is not rented now; run gossip deploy up to rent a machine" in user.invoke("status").output
    assert user.invoke("down").exit_code == 0

    user.set_state(refusals=[("^az ", "ERROR: Please run 'az login'")])
    result = user.invoke(*user.up)
    assert "cannot rent all machines: Microsoft Azure: you are not logged in" in result.output
    assert "4 machines to rent" in result.output and len(user.state()["machines"]) == 4


def test_dry_run_explains_why_nothing_is_rented(user: User) -> None:
    """The reason is either that all machines already exist, or that a cloud's machines could not be listed."""
    user.invoke(*user.up)
    assert "nothing to rent" in user.invoke(*user.up, "--dry-run").output
    user.set_state(refusals=[("^az ", "ERROR: Please run 'az login'")], machines={})
    dry_run = user.invoke(*user.up, "--dry-run")
    assert (
        dry_run.exit_code == 1
        and "cannot tell whether some of these machines are rented already: Microsoft Azure: you are" in dry_run.output
    )
    assert "run-instances" in dry_run.output and "az vm create" not in dry_run.output


def test_closed_host_does_not_close_the_ports_of_its_zone(user: User) -> None:
    """A host with the `closed` flag needs no open firewall ports, but the other hosts in its zone still do."""
    line = HOSTS.splitlines()[0]
    user.hosts.write_text(f"{line}\n{line} closed")
    user.invoke(*user.up)
    assert any("--allow=tcp:7700-7763" in command for command in user.state()["commands"])


def test_listing_error_is_not_blamed_on_the_machine_type(user: User) -> None:
    user.hosts.write_text(HOSTS.splitlines()[1])
    user.set_state(refusals=[("^aws ", "An error occurred (UnsupportedOperation)")])
    assert "Amazon EC2: An error occurred (UnsupportedOperation)" in user.invoke(*user.up).output


def test_up_replaces_a_preempted_machine(user: User) -> None:
    """The replacement gets the same name and nodes, and nothing else is ordered."""
    user.invoke(*user.up)
    before = user.state()["machines"]
    preempted = sorted(before)[0]
    user.set_state(machines={name: machine for name, machine in before.items() if name != preempted}, commands=[])
    second_up = user.invoke(*user.up)
    assert "1 machine to rent" in second_up.output
    assert user.state()["machines"].keys() == before.keys()


def test_up_deletes_stopped_machines_before_replacing_them(user: User) -> None:
    """A machine that Azure has shut down, or that was stopped by hand, still occupies its name."""
    user.invoke(*user.up)
    before = user.state()["machines"]
    user.set_state(machines={name: machine | {"is_off": True} for name, machine in before.items()})
    assert "5 machines to rent" in user.invoke(*user.up).output
    assert user.state()["machines"] == before


@pytest.mark.parametrize("order", ["create", "auto-shutdown"])
def test_order_that_failed_leaves_no_machine(user: User, order: str) -> None:
    """Azure may have created the machine despite the error, and it would have no shutdown time."""
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.set_state(refusals=[(f"^az vm {order}", "ERROR: (ServiceUnavailable) later")])
    output = " ".join(user.invoke(*user.up).output.split())
    assert "ServiceUnavailable" in output and "anything it had already created was deleted" in output
    assert any(line[:3] == ["az", "vm", "delete"] for line in user.state()["commands"])
    assert user.state()["machines"] == {}
    user.set_state(refusals=[(f"^az vm ({order}|delete)", "ERROR: (ServiceUnavailable) later")])
    assert "the machine may be running anyway, without a shutdown time: run gossip deploy down" in " ".join(
        user.invoke(*user.up).output.split()
    )


def test_failed_auto_shutdown_is_retried(user: User) -> None:
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.set_state(refuse_once=["^az vm auto-shutdown"])
    user.invoke(*user.up)
    assert [machine["has_shutdown"] for machine in user.state()["machines"].values()] == [True]


@pytest.mark.parametrize(("age_h", "end_in_h"), [(2, 4), (20, 0.5)])
def test_machine_without_a_shutdown_marker_gets_a_shutdown_time(
    user: User, tmp_path: Path, age_h: float, end_in_h: float
) -> None:
    """The markers may be lost, or an earlier version was killed before it scheduled the shutdown.

    A marker is the local file that records a scheduled shutdown. The shutdown is scheduled once, for the end of the
    rental. If that time has passed, it is scheduled half an hour ahead, which leaves time to collect the models.
    """
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.invoke(*user.up)
    shutil.rmtree(tmp_path / "state" / "mnist-mlp" / "ends")
    now = datetime.now(UTC)
    created_at = (now - timedelta(hours=age_h)).isoformat()
    machines = {
        name: machine | {"has_shutdown": False, "created_at": created_at}
        for name, machine in user.state()["machines"].items()
    }
    user.set_state(machines=machines, commands=[])
    state = StateFolder(tmp_path / "state", "mnist-mlp")
    fleet.Fleet(state, state.load()).refresh(sets_shutdown=False)
    assert user.state()["machines"] == machines

    user.set_state(refusals=[("^az vm auto-shutdown", "ERROR: (ServiceUnavailable) later")])
    assert "has no shutdown time, and none can be set: Microsoft Azure: ERROR: (Serv" in user.invoke("status").stderr
    user.set_state(refusals=[], commands=[])
    for _ in range(2):
        user.invoke("status")
    assert all(machine["has_shutdown"] for machine in user.state()["machines"].values())
    (order,) = [line for line in user.state()["commands"] if "auto-shutdown" in line]
    expected = now + timedelta(hours=end_in_h)
    assert order[-1] in [(expected + timedelta(minutes=late)).strftime("%H%M") for late in range(3)]


def test_add_rents_only_the_new_machine(user: User) -> None:
    """`add` does not replace preempted machines, because it would not start their nodes."""
    user.invoke(*user.up)
    user.set_state(machines={})
    result = user.invoke("add", "aws:eu-central-1", "type=c7a.large", "hours=1", "--yes")
    assert "1 machine to rent" in result.output
    assert len(user.state()["machines"]) == 1


def test_no_machine_is_rented_for_a_run_that_is_over(user: User, tmp_path: Path) -> None:
    """After `down` the models are stored locally, and a new machine would only cost money."""
    user.invoke(*user.up)
    user.invoke("down")
    # "kept" holds the local backups of the rented machines' run folders.
    run = tmp_path / "state" / "mnist-mlp" / "kept" / "gcp-europe-west4-a-0" / "nodes" / "n0" / "run"
    run.mkdir(parents=True)
    (run / "run.json").write_text('{"result": {"outcome": "finished"}}')
    assert "the run is over, so no machine is rented" in user.invoke(*user.up).output
    assert user.state()["machines"] == {}


def test_status_works_during_down(user: User, tmp_path: Path) -> None:
    """`down` aborts a concurrent `up`, but not `status` or `logs`."""
    user.invoke(*user.up)
    with StateFolder(tmp_path / "state", "mnist-mlp").going_down():
        assert "down was called" not in user.invoke("status").output
        assert "down was called" in user.invoke(*user.up).output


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
def test_cloud_error_gives_one_line_of_advice(user: User, refusal: tuple[str, str], expected: str) -> None:
    user.set_state(refusals=[refusal])
    values = dict.fromkeys(placeholder_names(), "x") | {"place": "eu-central-1", "type": "c7a.xlarge"}
    cloud = next(candidate for candidate in CLOUDS.values() if candidate.title == expected.partition(":")[0])
    with pytest.raises(HostError) as raised:
        run(cloud, cloud.create, values)
    assert str(raised.value).startswith(expected) and "\n" not in str(raised.value)


def test_up_continues_after_one_refused_machine(user: User) -> None:
    """An exhausted quota results in a smaller swarm, and the output names the missing machine."""
    user.set_state(refusals=[("run-instances.*n3", "An error occurred (VcpuLimitExceeded) when calling RunInstances")])
    output = " ".join(user.invoke(*user.up).output.split())
    assert "aws-eu-central-1-1 failed: Amazon EC2: your quota is used up" in output, output
    assert len(user.state()["machines"]) == 4


def test_missing_cloud_program_is_reported(user: User) -> None:
    (user.programs / "az").unlink()
    if shutil.which("az"):
        pytest.skip("the real Azure CLI (az) is installed on this machine")
    assert "az is not installed on this machine" in " ".join(user.invoke(*user.up).output.split())


@pytest.mark.parametrize(
    "why", ["Required 'compute.instances.list' permission for 'projects/p'", "zone is unreachable"]
)
def test_partial_listing_is_not_taken_as_deletion(user: User, why: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """gcloud succeeds with an incomplete listing. Running machines would count as gone, and be rented again.

    `why` is the reason that gcloud gives for the incomplete listing.
    """
    monkeypatch.setattr(fleet, "DELETE_TIMEOUT_S", 0.0)
    user.hosts.write_text(HOSTS.splitlines()[0])
    user.invoke(*user.up)
    user.set_state(listing_failure=why)
    second_up = user.invoke(*user.up).output
    assert "to rent" not in second_up and why in " ".join(second_up.split()), second_up
    down = user.invoke("down", "--purge")
    assert down.exit_code == 1 and "machines are deleted; still there: perhaps nothing (Google Cloud: " in down.output
    assert len(user.state()["machines"]) == 2
    monkeypatch.setattr(fleet, "DELETE_TIMEOUT_S", 60.0)
    user.set_state(listing_failure="")
    assert "no rented machines remain" in user.invoke("down", "--purge").output
    assert (user.state()["machines"], user.state()["resources"]) == ({}, [])


@pytest.mark.parametrize("name", ["gcloud", "aws", "az"])
def test_empty_listing_in_another_account_is_not_taken_as_deletion(user: User, name: str) -> None:
    """The user has switched projects. The new one lists no machines, although they are still running."""
    user.hosts.write_text(HOSTS.splitlines()[["gcloud", "aws", "az"].index(name)])
    user.invoke(*user.up)
    machines = user.state()["machines"]
    user.set_state(accounts={name: "theirs"})
    second_up = " ".join(user.invoke(*user.up).output.split())
    assert "to rent" not in second_up and "now uses theirs, but the machines were rented with ours: " in second_up, (
        second_up
    )
    down = user.invoke("down", "--purge")
    assert down.exit_code == 1 and "cannot confirm that all rented machines are deleted" in down.output
    assert user.state()["machines"] == machines
    user.set_state(accounts={})
    assert "no rented machines remain" in user.invoke("down", "--purge").output


def test_down_keeps_machines_if_the_cloud_does_not_answer(user: User, tmp_path: Path) -> None:
    """Without the machine's address its run cannot be saved, and the outage may be brief."""
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.invoke(*user.up)
    file = tmp_path / "state" / "mnist-mlp" / "state.json"
    state = json.loads(file.read_text())
    state["unreached"] = []  # pretend that the host has answered before, so nodes may be running there
    state["hosts"][0]["ssh_options"] = []  # forget its address
    file.write_text(json.dumps(state))
    user.set_state(refusals=[("^az vm list", "ERROR: (ServiceUnavailable) later")])
    down = " ".join(user.invoke("down").output.split())
    assert "ServiceUnavailable" in down and "the rented machines are kept" in down
    assert len(user.state()["machines"]) == 1


def test_subscription_not_found_is_not_taken_as_deletion(user: User) -> None:
    """Only Azure's ResourceGroupNotFound means that nothing is left."""
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.invoke(*user.up)
    user.set_state(refusals=[("^az ", "ERROR: (SubscriptionNotFound) The subscription 'x' could not be found.")])
    assert "SubscriptionNotFound" in " ".join(user.invoke(*user.up).output.split())


BEFORE_SHUTDOWN_IS_SET = "az vm create"  # after this command the machine exists, but has no shutdown time


@pytest.mark.slow
def test_shutdown_is_scheduled_even_if_up_is_killed(user: User) -> None:
    """The user may close the terminal and never run another command."""
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.invoke_and_kill(*user.up, at=BEFORE_SHUTDOWN_IS_SET, kill_shell=False)
    wait_until(
        lambda: all(machine["has_shutdown"] for machine in user.state()["machines"].values()),
        60.0,
        "the shutdown is scheduled",
    )
    assert len(user.state()["machines"]) == 1


@pytest.mark.slow
@pytest.mark.parametrize("following", ["up", "status"])
def test_next_command_schedules_the_shutdown_after_a_power_cut(user: User, following: str) -> None:
    """`up` and its shell are both killed, as if the user's machine lost power. `following` is the next command."""
    user.hosts.write_text(HOSTS.splitlines()[2])
    user.invoke_and_kill(*user.up, at=BEFORE_SHUTDOWN_IS_SET)
    assert [machine["has_shutdown"] for machine in user.state()["machines"].values()] == [False]
    user.invoke(*(user.up if following == "up" else ["status"]))
    assert [machine["has_shutdown"] for machine in user.state()["machines"].values()] == [True]


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(8))
def test_every_machine_gets_a_shutdown_after_a_random_kill(user: User, seed: int) -> None:
    """`up` or `down` gets SIGKILL just before or just after a cloud command."""
    rng = random.Random(seed)
    sign = rng.choice((-1, 1))
    if seed % 2:
        user.invoke_and_kill(*user.up, at=sign * rng.randint(1, 22))
    else:
        user.invoke(*user.up)
        user.invoke_and_kill("down", at=sign * rng.randint(1, 9))
    user.invoke(*rng.choice((user.up, ["status"])))
    assert all(machine["has_shutdown"] for machine in user.state()["machines"].values())
    down = user.invoke("down")
    assert down.exit_code == 0, down.output
    assert (user.state()["machines"], user.state()["resources"]) == ({}, [])


@pytest.mark.slow
def test_down_aborts_a_running_up(user: User, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, the user sees the price and runs `down` in another terminal."""
    up = subprocess.Popen(
        [sys.executable, "-m", "gossip", "deploy", *user.up],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    wait_until(lambda: len(user.state()["machines"]) == 5, 60.0, "all machines are ordered")
    assert user.invoke("down").exit_code == 0
    assert "down was called meanwhile" in up.communicate(timeout=60)[0]
    assert (user.state()["machines"], user.state()["resources"]) == ({}, [])


def test_amazon_is_asked_for_the_price_on_demand_only() -> None:
    """The largest types also have a row for Capacity Blocks, with a price of 0."""
    assert "Type=TERM_MATCH,Field=marketoption,Value=OnDemand" in CLOUDS["aws"].price.split()
