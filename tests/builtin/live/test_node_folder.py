"""Tests how a node chooses its run folder, and which settings it restores from that folder after a restart."""

import random
from pathlib import Path

import msgspec
import pytest

from gossip.builtin.live.node_folder import FolderClaim, claim_run_folder
from gossip.builtin.live.options import ExperimentOptions, machine_for, options_to_save, shard_for
from gossip.builtin.live.restart import with_saved_options
from gossip.builtin.runs.folder import create_folder
from gossip.builtin.spec import load
from gossip.errors import SpecError
from gossip.node.folder import RunFolder, RunLock
from gossip.node.previous_run import SwarmFileWriter, first_swarm_file, save_node_keys
from gossip.node.start import ANY_FREE_PORT
from gossip.node.swarmfile import Endpoint, SwarmFile, read_swarm_file, write_swarm_file
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.tickets import mint
from gossip.swarm.protocol.interface.messages import State, Status, Update
from gossip.swarm.protocol.node import Node, NodeSettings
from gossip.swarm.protocol.run_state.swarm_keys import SavedSwarmKeys

EXPERIMENT = load(Path(__file__).parents[3] / "deploy" / "experiments" / "two-machines.toml")


def test_resume_search_does_not_lock_unsuitable_runs(tmp_path: Path) -> None:
    """Even a brief lock could make another process that opens the folder fail."""
    run = create_folder(EXPERIMENT, tmp_path / "finished")
    write_swarm_file(run.path, SwarmFile(swarm_id="00" * 8, swarm_key="5a" * 32, spec_hash="00" * 8, key="01" * 32))
    run.note(result={"outcome": "finished"})
    node_folder = claim_run_folder(ExperimentOptions(), EXPERIMENT, under=tmp_path)
    assert node_folder.previous_run is None and not (run.path / RunLock.NAME).exists()


def write_node_files(run: RunFolder, keys: KeyPair) -> None:
    """Write the files that a node leaves in its run folder once it has started."""
    save_node_keys(run, keys)
    write_swarm_file(run.path, first_swarm_file(EXPERIMENT.description, b"k" * 32, keys, ()))


def test_changed_shard_is_rejected_on_restart(tmp_path: Path) -> None:
    """A node must keep its data shard, even if the shard was derived from its key and not set with --shard.

    If the new shard were saved instead of rejected, later starts would fail.
    """
    run = create_folder(EXPERIMENT, tmp_path / "run")
    keys = KeyPair.new()
    write_node_files(run, keys)
    node_folder = claim_run_folder(ExperimentOptions(run_dir=run.path), EXPERIMENT)
    assert node_folder.previous_run is not None
    shard = shard_for(EXPERIMENT, ExperimentOptions(), keys.public)
    assert with_saved_options(ExperimentOptions(shard=shard), node_folder.previous_run).shard == shard
    with pytest.raises(SpecError, match=f"this node trains on shard {shard}; --shard {shard + 1} needs --fresh"):
        with_saved_options(ExperimentOptions(shard=shard + 1), node_folder.previous_run)
    node_folder.release()


def test_run_saved_without_scaling_key_still_resumes(tmp_path: Path) -> None:
    """A run from an older version, whose spec.toml lacks `train.scaling`, resumes even if the experiment sets it.

    If spec.toml does contain the key, a different value is a changed experiment, and is rejected.
    """
    run = create_folder(EXPERIMENT, tmp_path / "run")
    write_node_files(run, KeyPair.new())
    scaled_experiment = load("two-machines", {"train.scaling": "members"})
    spec_path = run.path / "spec.toml"
    with pytest.raises(SpecError, match="holds a run of experiment"):
        claim_run_folder(ExperimentOptions(run_dir=run.path), scaled_experiment)
    spec_path.write_text(spec_path.read_text().replace('scaling = "none"\n', ""))
    node_folder = claim_run_folder(ExperimentOptions(run_dir=run.path), scaled_experiment)
    assert node_folder.previous_run is not None and node_folder.previous_run.experiment.hash == EXPERIMENT.hash
    node_folder.release()


def test_node_section_can_change_between_restarts(tmp_path: Path) -> None:
    """Command-line options of the first start persist, but values from the experiment file are read again."""
    run = create_folder(EXPERIMENT, tmp_path / "run")
    keys = KeyPair.new()
    write_node_files(run, keys)
    first = EXPERIMENT.on_this_machine(listen="tcp://127.0.0.1:7001", advertise="a.example:1", upload="1 mbit/s")
    options = ExperimentOptions(upload="2 mbit/s")
    machine = machine_for(options, first, joins=False)
    assert (machine.advertise, machine.upload_bytes_per_s) == ("a.example:1", 250_000)
    run.note(node=options_to_save(options, machine, "tcp://127.0.0.1:7001"))

    node_folder = claim_run_folder(ExperimentOptions(run_dir=run.path), EXPERIMENT)
    assert node_folder.previous_run is not None
    changed = first.on_this_machine(listen="tcp://127.0.0.1:7002", advertise="b.example:1", upload="3 mbit/s")
    machine = machine_for(with_saved_options(ExperimentOptions(), node_folder.previous_run), changed, joins=False)
    assert (machine.endpoint, machine.advertise, machine.upload) == ("tcp://127.0.0.1:7002", "b.example:1", "2 mbit/s")
    node_folder.release()


def test_restarted_joiner_reuses_its_port(tmp_path: Path) -> None:
    """A joining node ignores the port in the experiment's [node] section, and picks a free port.

    It must keep that port after a restart, because its peers know it by that address.
    """
    run = create_folder(EXPERIMENT, tmp_path / "run")
    keys = KeyPair.new()
    write_node_files(run, keys)
    machine = machine_for(ExperimentOptions(ticket="T"), EXPERIMENT, joins=True)
    assert machine.endpoint == ANY_FREE_PORT
    run.note(node=options_to_save(ExperimentOptions(ticket="T"), machine, "tcp://0.0.0.0:41234"))
    node_folder = claim_run_folder(ExperimentOptions(run_dir=run.path), EXPERIMENT)
    assert node_folder.previous_run is not None
    assert (
        machine_for(with_saved_options(ExperimentOptions(), node_folder.previous_run), EXPERIMENT, joins=False).endpoint
        == "tcp://*:41234"
    )
    node_folder.release()


@pytest.mark.parametrize(
    ("listen", "endpoint"),
    [("", "tcp://*:7700"), ("0.0.0.0:7800", "tcp://*:7800"), ("tcp://10.0.0.0:7800", "tcp://10.0.0.0:7800")],
)
def test_wildcard_listen_address_includes_ipv6(listen: str, endpoint: str) -> None:
    assert machine_for(ExperimentOptions(listen=listen), EXPERIMENT, joins=False).endpoint == endpoint


def test_new_ticket_overrides_stored_member_address(tmp_path: Path) -> None:
    """A cluster's nodes may all restart on other machines, which makes their stored addresses useless."""
    run = create_folder(EXPERIMENT, tmp_path / "run")
    keys = KeyPair.new()
    other = Endpoint("10.0.0.1:7700", "0b" * 32)
    write_node_files(run, keys)
    file = read_swarm_file(run.path)
    assert file is not None
    write_swarm_file(run.path, msgspec.structs.replace(file, members=(other,)))
    node_folder = claim_run_folder(ExperimentOptions(run_dir=run.path), EXPERIMENT)
    assert node_folder.previous_run is not None
    assert node_folder.previous_run.next_swarm_file(None).endpoints() == (other,)
    ticket = mint(b"k" * 32, [("10.0.0.2:7700", other.key_bytes)], now=0)
    assert node_folder.previous_run.next_swarm_file(ticket).endpoints() == (Endpoint("10.0.0.2:7700", other.key),)
    node_folder.release()


def test_claim_reports_active_folder_of_same_experiment(tmp_path: Path) -> None:
    """Starting a second swarm for the same experiment is usually a mistake."""
    run = create_folder(EXPERIMENT, tmp_path / "run")
    write_node_files(run, KeyPair.new())
    lock = RunLock.take(run.path)
    node_folder = claim_run_folder(ExperimentOptions(), EXPERIMENT, under=tmp_path)
    assert (node_folder.previous_run, node_folder.active_folder) == (None, run.path)
    lock.release()


def test_known_members_are_saved_once_a_second(tmp_path: Path) -> None:
    """New members must be saved soon: a founder that is killed before saving them cannot find them again."""
    keys = KeyPair.new()
    writer = SwarmFileWriter(
        create_folder(EXPERIMENT, tmp_path / "run"), first_swarm_file(EXPERIMENT.description, b"k" * 32, keys, ())
    )
    settings = NodeSettings(
        key=keys.public,
        address="127.0.0.1:1",
        seeds=(),
        fragments=1,
        samples_total=1,
        every_steps=1,
        blocks=1.0,
        keys=SavedSwarmKeys(key=b"k" * 32),
    )
    node = Node(settings, random.Random(1))

    def add_member(number: int) -> None:
        update = Update(bytes([number]) * 32, f"127.0.0.1:{number}", 0, State.ALIVE, Status(sequence=1))
        node.membership.on_updates(update.key, (update,), 0.0)

    def saved_member_count(now: float) -> int:
        if job := writer.job_if_due(node, now):
            job()
        swarm_file = read_swarm_file(tmp_path / "run")
        assert swarm_file is not None
        return len(swarm_file.members)

    assert saved_member_count(100.0) == 0
    add_member(7)
    assert saved_member_count(100.1) == 0 and saved_member_count(101.0) == 1
    add_member(8)
    add_member(9)
    assert saved_member_count(101.5) == 1 and saved_member_count(102.0) == 3


def test_mistyped_run_dir_is_not_created(tmp_path: Path) -> None:
    """An empty folder would shadow a later run with the same name under runs/."""
    with pytest.raises(SpecError, match="no run there to resume"):
        claim_run_folder(ExperimentOptions(run_dir=tmp_path / "typo"), None)
    assert not (tmp_path / "typo").exists()


def test_release_tolerates_deleted_folder(tmp_path: Path) -> None:
    """An exception from `release` would hide the node's real error, which is that its result cannot be saved."""
    FolderClaim(created_folder=tmp_path / "deleted").release()
