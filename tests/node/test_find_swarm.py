"""Tests that `find_swarm` resolves run names, member addresses and tickets (invitation strings) to a swarm."""

from pathlib import Path

import pytest

from gossip.builtin.runs.folder import create_folder
from gossip.builtin.spec import Experiment, load
from gossip.errors import NetworkError, SpecError
from gossip.node.find_swarm import find_swarm
from gossip.node.folder import RunFolder
from gossip.node.swarmfile import Endpoint, SwarmFile, write_swarm_file
from gossip.swarm.net.tickets import mint

KEYS = [bytes([number]) * 32 for number in range(4)]


@pytest.fixture
def experiment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Experiment:
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "small.toml"
    path.write_text('[data]\nrecipe = "glyphs"\n[model]\npreset = "mlp"\n')
    return load(path)


def write_node_file(folder: Path, number: int, *members: int) -> None:
    """Write the swarm.json of node `number`, which knows `members`. Each node's port is its number."""
    folder.mkdir(parents=True, exist_ok=True)
    endpoints = tuple(Endpoint(f"10.0.0.1:{member},[fd00::1]:{member}", KEYS[member].hex()) for member in members)
    key = {"swarm_id": "00" * 8, "swarm_key": "11" * 32, "spec_hash": "22" * 8, "key": KEYS[number].hex()}
    write_swarm_file(folder, SwarmFile(address=f"127.0.0.1:{number}", members=endpoints, **key))


def test_empty_argument_selects_newest_run(experiment: Experiment) -> None:
    with pytest.raises(SpecError, match="no run under runs/"):
        find_swarm("")
    runs = [create_folder(experiment) for _ in range(3)]
    for age, run in enumerate((runs[1], runs[0], runs[2])):
        run.note(began=1_000.0 - age)
    assert find_swarm("").run == runs[1]


def test_long_run_name_is_not_parsed_as_ticket(experiment: Experiment) -> None:
    run = create_folder(experiment)
    long_path = run.path.rename(run.path.with_name("howmanylayersdoesitneedtotellaplaneapartfromabird"))
    assert find_swarm(long_path.name).run == RunFolder(long_path)
    with pytest.raises(NetworkError, match="knows a member there"):
        find_swarm(f"{long_path.name}.example:7700")


def test_local_nodes_are_listed_first(experiment: Experiment) -> None:
    """Each key is listed once, and local nodes precede their peers. `gossip train` keeps its nodes in subfolders."""
    run = create_folder(experiment)
    assert find_swarm("small").permit is None and find_swarm("small").endpoints == ()
    write_node_file(run.path / "nodes" / "n0", 0, 1, 2)
    write_node_file(run.path / "nodes" / "n1", 1, 0, 3)
    swarm = find_swarm("small")
    assert swarm.permit is not None
    local_addresses = ["127.0.0.1:0", "127.0.0.1:1"]
    peer_addresses = ["10.0.0.1:2,[fd00::1]:2", "10.0.0.1:3,[fd00::1]:3"]
    assert [addresses for addresses, _ in swarm.endpoints] == local_addresses + peer_addresses


def test_address_is_resolved_through_local_runs(experiment: Experiment) -> None:
    """Connecting also needs the member's key and the swarm key, which come from a run that knows the address."""
    run = create_folder(experiment)
    write_node_file(run.path, 1, 2)
    for address in ("10.0.0.1:2", "tcp://10.0.0.1:2/", "[FD00::1]:2"):
        assert find_swarm(address).endpoints[0] == ("10.0.0.1:2,[fd00::1]:2", KEYS[2])
    for local_address in ("localhost:1", "[::1]:1"):
        assert find_swarm(local_address).endpoints[0] == ("127.0.0.1:1", KEYS[1]), (
            "the port is enough for a node of this machine"
        )
    with pytest.raises(NetworkError, match="knows a member there"):
        find_swarm("localhost:2")
    (create_folder(experiment).path / "swarm.json").write_text("{")
    assert find_swarm("127.0.0.1:1").run == run, "another, damaged run must not end the search"
    with pytest.raises(NetworkError, match="no run under runs/ knows a member there"):
        find_swarm("10.0.0.1:9")


def test_ticket_needs_no_run_folder(experiment: Experiment) -> None:
    ticket = mint(b"k" * 32, [("127.0.0.1:1", KEYS[1])], now=0.0)
    text = ticket.text()
    wrapped = "\n> ".join(text[start : start + 60] for start in range(0, len(text), 60))
    for pasted in (text, f'"{text}"', f"gossip node --join {text}", f"> gossip node --join {wrapped} --shard 1"):
        swarm = find_swarm(pasted)
        assert swarm.endpoints == (("127.0.0.1:1", KEYS[1]),) and swarm.run is None


def test_invalid_ticket_is_not_echoed_in_error(experiment: Experiment) -> None:
    """A ticket is a secret, and must stay out of logs.

    This ticket has three addresses, which makes it too long for a file name. Checking whether it names a folder must
    not raise an OSError that quotes it.
    """
    text = mint(b"k" * 32, [(f"127.0.0.1:{n}", KEYS[n]) for n in (1, 2, 3)], now=0.0).text()
    for broken in (text[:-8], f'"{text[:100]}1{text[101:]}"', f"gossip node --join {text[8:]}", text[:80]):
        with pytest.raises(NetworkError) as exc_info:
            find_swarm(broken)
        assert not any(text[start : start + 8] in str(exc_info.value) for start in range(len(text) - 8))


@pytest.mark.parametrize("target", ["nowhere", "a-b/" * 100, "a-b" * 100])
def test_unknown_name_raises_spec_error(experiment: Experiment, target: str) -> None:
    with pytest.raises(SpecError, match="no run there"):
        find_swarm(target)
