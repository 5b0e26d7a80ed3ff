"""Tests how a node chooses its run folder, and which settings it restores from that folder after a restart."""

from __future__ import annotations

import random
from pathlib import Path

import msgspec
import pytest

from gossip.errors import SpecError
from gossip.live.node_folder import Addresses, Home, find_home, first_swarm_file, keep_keys
from gossip.live.node_start import ANYWHERE, NodeOptions, as_before, machine_of, shard_for, to_remember
from gossip.net.security import KeyPair
from gossip.net.tickets import mint
from gossip.protocol.interface.messages import State, Status, Update
from gossip.protocol.node import Node, NodeSettings
from gossip.protocol.run_state.swarm_keys import KeptKeys
from gossip.runs import RunFolder, RunLock
from gossip.runs.swarmfile import Endpoint, SwarmFile, read_swarm_file, write_swarm_file
from gossip.spec import load

EXPERIMENT = load(Path(__file__).parents[2] / "deploy" / "experiments" / "two-machines.toml")


def test_the_search_for_a_run_to_resume_locks_none_that_does_not_fit(tmp_path: Path) -> None:
    """Even a brief lock could make another process that opens the folder fail."""
    run = RunFolder.create(EXPERIMENT, tmp_path / "finished")
    write_swarm_file(run.path, SwarmFile(swarm_id="00" * 8, swarm_key="5a" * 32, spec_hash="00" * 8, key="01" * 32))
    run.note(result={"outcome": "finished"})
    home = find_home(NodeOptions(), EXPERIMENT, under=tmp_path)
    assert home.past is None and not (run.path / RunLock.NAME).exists()


def past_of(run: RunFolder, keys: KeyPair) -> None:
    """Write the files that a node leaves in its run folder once it has started."""
    keep_keys(run, keys)
    write_swarm_file(run.path, first_swarm_file(EXPERIMENT, b"k" * 32, keys, ()))


def test_another_shard_than_before_is_refused_before_anything_is_written(tmp_path: Path) -> None:
    """This also holds for a shard derived from the node's key. Storing the rejected shard would break later starts."""
    run, keys = RunFolder.create(EXPERIMENT, tmp_path / "run"), KeyPair.new()
    past_of(run, keys)
    home = find_home(NodeOptions(run_dir=run.path), EXPERIMENT)
    assert home.past is not None
    own = shard_for(EXPERIMENT, NodeOptions(), keys.public)
    assert as_before(NodeOptions(shard=own), home.past).shard == own
    with pytest.raises(SpecError, match=f"this node trains on shard {own}; --shard {own + 1} needs --fresh"):
        as_before(NodeOptions(shard=own + 1), home.past)
    home.leave()


def test_a_run_from_before_scaling_resumes_with_a_file_that_has_gained_the_key(tmp_path: Path) -> None:
    """Shipped experiments have gained `train.scaling`. For a run that stored the key, a new value is a real change."""
    run = RunFolder.create(EXPERIMENT, tmp_path / "run")
    past_of(run, KeyPair.new())
    scaled, stored = load("two-machines", {"train.scaling": "members"}), run.path / "spec.toml"
    with pytest.raises(SpecError, match="holds a run of experiment"):
        find_home(NodeOptions(run_dir=run.path), scaled)
    stored.write_text(stored.read_text().replace('scaling = "none"\n', ""))
    home = find_home(NodeOptions(run_dir=run.path), scaled)
    assert home.past is not None and home.past.experiment.hash == EXPERIMENT.hash
    home.leave()


def test_the_node_section_may_change_before_a_restart(tmp_path: Path) -> None:
    """Command-line options of the first start persist, but values from the experiment file are read again."""
    run, keys = RunFolder.create(EXPERIMENT, tmp_path / "run"), KeyPair.new()
    past_of(run, keys)
    first = EXPERIMENT.on_this_machine(listen="tcp://127.0.0.1:7001", advertise="a.example:1", upload="1 mbit/s")
    options = NodeOptions(upload="2 mbit/s")
    machine = machine_of(options, first, joins=False)
    assert (machine.advertise, machine.upload_bytes_per_s) == ("a.example:1", 250_000)
    run.note(node=to_remember(options, machine, "tcp://127.0.0.1:7001"))

    home = find_home(NodeOptions(run_dir=run.path), EXPERIMENT)
    assert home.past is not None
    changed = first.on_this_machine(listen="tcp://127.0.0.1:7002", advertise="b.example:1", upload="3 mbit/s")
    machine = machine_of(as_before(NodeOptions(), home.past), changed, joins=False)
    assert (machine.endpoint, machine.advertise, machine.upload) == ("tcp://127.0.0.1:7002", "b.example:1", "2 mbit/s")
    home.leave()


def test_a_node_that_had_joined_listens_where_others_know_it(tmp_path: Path) -> None:
    """A joiner picks a free port, since [node] applies to the first node, and peers expect it there after a restart."""
    run, keys = RunFolder.create(EXPERIMENT, tmp_path / "run"), KeyPair.new()
    past_of(run, keys)
    machine = machine_of(NodeOptions(ticket="T"), EXPERIMENT, joins=True)
    assert machine.endpoint == ANYWHERE
    run.note(node=to_remember(NodeOptions(ticket="T"), machine, "tcp://0.0.0.0:41234"))
    home = find_home(NodeOptions(run_dir=run.path), EXPERIMENT)
    assert home.past is not None
    assert machine_of(as_before(NodeOptions(), home.past), EXPERIMENT, joins=False).endpoint == "tcp://*:41234"
    home.leave()


@pytest.mark.parametrize(
    ("listen", "endpoint"),
    [("", "tcp://*:7700"), ("0.0.0.0:7800", "tcp://*:7800"), ("tcp://10.0.0.0:7800", "tcp://10.0.0.0:7800")],
)
def test_every_address_includes_ipv6(listen: str, endpoint: str) -> None:
    assert machine_of(NodeOptions(listen=listen), EXPERIMENT, joins=False).endpoint == endpoint


def test_a_new_ticket_knows_better_where_a_member_is(tmp_path: Path) -> None:
    """A cluster's nodes may all restart on other machines, which makes their stored addresses useless."""
    run, keys, other = (
        RunFolder.create(EXPERIMENT, tmp_path / "run"),
        KeyPair.new(),
        Endpoint("10.0.0.1:7700", "0b" * 32),
    )
    past_of(run, keys)
    file = read_swarm_file(run.path)
    assert file is not None
    write_swarm_file(run.path, msgspec.structs.replace(file, members=(other,)))
    home = find_home(NodeOptions(run_dir=run.path), EXPERIMENT)
    assert home.past is not None
    assert home.past.swarm_now(None).endpoints() == (other,)
    ticket = mint(b"k" * 32, [("10.0.0.2:7700", other.key_bytes)], now=0)
    assert home.past.swarm_now(ticket).endpoints() == (Endpoint("10.0.0.2:7700", other.key),)
    home.leave()


def test_a_run_that_is_at_work_is_named_to_whoever_starts_it_again(tmp_path: Path) -> None:
    """Starting a second swarm for the same experiment is usually a mistake."""
    run = RunFolder.create(EXPERIMENT, tmp_path / "run")
    past_of(run, KeyPair.new())
    lock = RunLock.take(run.path)
    home = find_home(NodeOptions(), EXPERIMENT, under=tmp_path)
    assert (home.past, home.running) == (None, run.path)
    lock.release()


def test_a_founder_notes_its_first_member_at_once_and_a_crowd_once_a_second(tmp_path: Path) -> None:
    """A founder that is killed before saving its peers would restart alone, unable to learn the run's progress."""
    keys = KeyPair.new()
    addresses = Addresses(
        RunFolder.create(EXPERIMENT, tmp_path / "run"), first_swarm_file(EXPERIMENT, b"k" * 32, keys, ())
    )
    settings = NodeSettings(
        key=keys.public,
        address="127.0.0.1:1",
        seeds=(),
        fragments=1,
        samples_total=1,
        every_steps=1,
        blocks=1.0,
        keys=KeptKeys(key=b"k" * 32),
    )
    node = Node(settings, random.Random(1))

    def meet(number: int) -> None:
        update = Update(bytes([number]) * 32, f"127.0.0.1:{number}", 0, State.ALIVE, Status(sequence=1))
        node.membership.on_updates(update.key, (update,), 0.0)

    def known_at(now: float) -> int:
        if job := addresses.job_if_due(node, now):
            job()
        found = read_swarm_file(tmp_path / "run")
        assert found is not None
        return len(found.members)

    assert known_at(100.0) == 0
    meet(7)
    assert known_at(100.1) == 0 and known_at(101.0) == 1
    meet(8)
    meet(9)
    assert known_at(101.5) == 1 and known_at(102.0) == 3


def test_a_mistyped_folder_to_resume_is_not_left_behind(tmp_path: Path) -> None:
    """An empty folder would shadow a later run with the same name under runs/."""
    with pytest.raises(SpecError, match="no run there to go on with"):
        find_home(NodeOptions(run_dir=tmp_path / "typo"), None)
    assert not (tmp_path / "typo").exists()


def test_a_node_can_leave_a_folder_that_was_deleted(tmp_path: Path) -> None:
    """A traceback here would hide the node's real error, that its result cannot be saved."""
    Home(made=tmp_path / "deleted").leave()
