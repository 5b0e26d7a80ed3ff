"""Tests that each user mistake results in a one-line error that says what to do."""

import json
import socket
import time
from pathlib import Path

import pytest
from node_inputs import Start, WriteSpec

from gossip.builtin.spec import load
from gossip.errors import SpecError
from gossip.swarm.net.security import KeyPair
from gossip.swarm.net.tickets import mint, parse_ticket
from harness.live.processes import GossipProcess


def error_line(process: GossipProcess) -> str:
    """Assert that the process fails with a single line on standard error, and return that line."""
    assert process.wait() == 1, process.diagnostics()
    lines = process.err.read_text().splitlines()
    assert len(lines) == 1, process.diagnostics()
    assert lines[0].startswith("gossip: ")
    return lines[0]


def replace_in_file(spec: Path, *replacements: tuple[str, str]) -> None:
    text = spec.read_text()
    for old, new in replacements:
        assert old in text
        text = text.replace(old, new)
    spec.write_text(text)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("batch =", "bach =", ["train.bach = 32", "unknown key", "did you mean train.batch?"]),
        ("[model]", "[modle]", ["modle", "did you mean model?"]),
        ("batch = 32", 'batch = "32"', ["train.batch = '32'", 'expected a whole number from 1 to 65536, or "auto"']),
        ("learning_rate = 0.03", "learning_rate = -1", ["train.learning_rate = -1", "above 0"]),
        ("blocks = 0.25", "blocks = 1.5", ["exchange.blocks = 1.5", "at most 1"]),
        ('preset = "mlp"', 'preset = "mpl"', ["model.preset = 'mpl'", "mlp"]),
        ('preset = "mlp"', 'layers = ["dense 10", "conv 6 5x5"]', ["model.layers", "conv 6 5x5"]),
        ('preset = "mlp"', 'layers = ["dense 7"]', ["model.layers", "dense 7", "10"]),
        ('recipe = "glyphs"', 'recipe = "glyfs"', ["data.recipe = 'glyfs'", "glyphs"]),
        ('partition = "iid"', 'partition = "classes(0)"', ["data.partition = 'classes(0)'", "classes(k)"]),
        ("seed = 1", "seed = ", ["not valid TOML", "line 2"]),
        ('name = "test"', 'name = "te/st"', ["name = 'te/st'", "letters, digits"]),
        ("[exchange]", "[node]\nlisten = 7\n[exchange]", ["node.listen = 7", "tcp://"]),
        ("[exchange]", '[node]\nlisten = "tcp://[::1]:65536"\n[exchange]', ["[::1]:65536'", "0 to 65535"]),
        ("[exchange]", '[node]\nadvertise = "home:0"\n[exchange]', ["node.advertise = 'home:0'", "HOST:PORT"]),
    ],
)
def test_invalid_experiment_gives_a_one_line_error(
    write_spec: WriteSpec, old: str, new: str, expected: list[str]
) -> None:
    """The error names the file, key and value, and gives the expected values or the closest valid name."""
    spec = write_spec(model_preset="mlp")
    replace_in_file(spec, (old, new))
    with pytest.raises(SpecError) as raised:
        load(spec)
    line = str(raised.value)
    assert "\n" not in line
    for part in [str(spec), *expected]:
        assert part in line


def test_node_and_train_report_an_invalid_experiment(start: Start, start_node: Start, write_spec: WriteSpec) -> None:
    spec = write_spec(train_batch=0)
    expected = 'expected a whole number from 1 to 65536, or "auto"'
    for process in (start_node(spec), start("train", spec)):
        assert error_line(process) == f"gossip: {spec}: train.batch = 0: {expected}"


def test_invalid_shard_leaves_no_run_folder(start: Start, write_spec: WriteSpec) -> None:
    spec = write_spec()
    mistyped = ("--shard", "99", "--run-dir", "run")
    process = start("node", spec, *mistyped)
    assert "--shard 99: this experiment has shards 0 to" in error_line(process)
    assert not list(process.out.parent.rglob("run.json"))


@pytest.mark.slow
def test_missing_or_unreadable_experiment_is_reported(start: Start, tmp_path: Path) -> None:
    assert "nowhere.toml: cannot read the experiment file (No such file or directory)" in error_line(
        start("train", "nowhere.toml", name="a")
    )
    assert "--join TICKET" in error_line(start("node", "--listen", "tcp://127.0.0.1:0", name="b"))
    (tmp_path / "binary.toml").write_bytes(b"\xff\xfe\x00")
    assert "binary.toml: cannot read the experiment file" in error_line(start("node", "binary.toml", name="c"))


@pytest.mark.slow
def test_missing_data_is_reported(
    start: Start, start_node: Start, write_spec: WriteSpec, tmp_path: Path, closed_port: int
) -> None:
    """Without files or a network, the error says where to put the data, also as JSON, and no run folder is left."""
    spec = write_spec(data_recipe="offline.toml")
    recipe = (Path(__file__).parents[2] / "datasets" / "mnist.toml").read_text()
    spec.with_name("offline.toml").write_text(recipe.replace("https://", f"http://127.0.0.1:{closed_port}/"))
    env = {"GOSSIP_DATA": str(tmp_path / "a"), "GOSSIP_CACHE": str(tmp_path / "b")}
    for process in (start_node(spec, **env), start("train", spec, "--json", **env)):
        line = error_line(process)
        assert "images" in line
        assert "--data-dir" in line or "GOSSIP_DATA" in line
    assert json.loads(process.out.read_text().splitlines()[-1]) == {"error": line.removeprefix("gossip: ")}
    assert not [path for path in tmp_path.iterdir() if path.is_dir()]


@pytest.mark.slow
def test_port_in_use_and_invalid_addresses_are_reported(start_node: Start, start: Start, write_spec: WriteSpec) -> None:
    spec = write_spec()
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        line = error_line(start("node", spec, "--listen", f"tcp://127.0.0.1:{port}"))
        assert str(port) in line
        assert "in use" in line
    assert "localhost" in error_line(start("node", spec, "--listen", "localhost"))
    assert "tcp://127.0.0.1:99999" in error_line(start("node", spec, "--listen", "tcp://127.0.0.1:99999"))
    assert "expected tcp://HOST:PORT" in error_line(start("node", spec, "--listen", f"ipc://{spec}.socket"))
    for args in (["--listen", "none"], ["--advertise", "none"]):
        assert "cannot begin a swarm" in error_line(start_node(spec, *args))
    assert "192.0.2.1" in error_line(start("node", spec, "--listen", "tcp://192.0.2.1:7700"))
    for advertise in ("nonsense", "h" * 150 + ":7700"):
        assert "HOST:PORT" in error_line(start_node(spec, "--advertise", advertise))


@pytest.mark.soak
def test_unusable_key_files_are_reported(start_node: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    """Covers a malformed key, one that others can read, a folder, and a path in a missing folder."""
    spec = write_spec()
    key = tmp_path / "node.key"
    key.write_text("not a key\n")
    key.chmod(0o600)
    assert f"{key}: not a gossip key file; delete it" in error_line(start_node(spec, "--key", key))
    key.unlink()
    first = start_node(spec, "--key", key)
    identity = first.wait_for("started")["key"]
    first.close()
    restarted = start_node(spec, "--key", key)
    assert restarted.wait_for("started")["key"] == identity
    restarted.close()
    key.chmod(0o644)
    assert f"chmod 600 {key}" in error_line(start_node(spec, "--key", key))
    assert "cannot read the key file" in error_line(start_node(spec, "--key", tmp_path))
    assert "cannot create the key file" in error_line(start_node(spec, "--key", tmp_path / "none" / "node.key"))


@pytest.mark.soak
def test_invalid_tickets_are_reported(start_node: Start, write_spec: WriteSpec, closed_port: int) -> None:
    """Covers a typo, arbitrary text, an expired ticket, another swarm's ticket, and one whose members are gone."""
    member = start_node(write_spec(), name="member")
    ticket = member.ticket()
    address = member.wait_for("started")["address"]
    seeds = [(address, KeyPair.new().public)]

    typo = ("A" if ticket[20] != "A" else "B").join([ticket[:20], ticket[21:]])
    assert "typo or a missing piece" in error_line(start_node("--join", typo))
    assert "typo or a missing piece" in error_line(start_node("--join", ticket[:-10]))
    assert "not a ticket" in error_line(start_node("--join", "hello, world!"))

    expired = mint(b"k" * 32, seeds, 10.0, now=time.time() - 1000).text()
    assert "expired on" in error_line(start_node("--join", expired))

    foreign = mint(b"k" * 32, [(address, _first_seed_key(ticket))], 600.0, now=time.time()).text()
    line = error_line(start_node("--join", foreign))
    assert address in line
    assert "BAD_TICKET" in line
    refusal = member.wait_for("link_refused")
    assert refusal["code"] == "BAD_TICKET"

    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        addresses = [f"127.0.0.1:{port}" for port in (silent_server.getsockname()[1], closed_port)]
        dead_tickets = [
            mint(b"k" * 32, [(address, _first_seed_key(ticket))], 600.0, now=time.time()).text()
            for address in addresses
        ]
        joiners = [start_node("--join", text) for text in dead_tickets]
        for address, joiner in zip(addresses, joiners, strict=True):
            assert address in error_line(joiner)

    assert member.process.poll() is None


@pytest.mark.slow
def test_joining_with_another_experiment_is_refused_on_both_sides(start_node: Start, write_spec: WriteSpec) -> None:
    """The newcomer prints the reason, and the member logs it."""
    member = start_node(write_spec(), name="member")
    ticket = member.ticket()
    other = write_spec("other.toml", train_learning_rate=0.01)
    line = error_line(start_node(other, "--join", ticket))
    assert "BAD_SPEC" in line
    assert "join without a spec" in line
    assert member.wait_for("link_refused")["code"] == "BAD_SPEC"
    matching_node = start_node(write_spec("same.toml"), "--join", ticket, name="same")
    matching_node.wait_for("training")


@pytest.mark.slow
def test_missing_or_corrupt_run_is_reported(start: Start, tmp_path: Path) -> None:
    assert "nothing: no run there" in error_line(start("eval", "nothing"))
    assert "nothing: no run there" in error_line(start("predict", "nothing", "image.png"))
    (tmp_path / "broken").mkdir()
    (tmp_path / "broken" / "run.json").write_text("{")
    assert "run.json: cannot be read" in error_line(start("eval", "broken"))


def test_uncreatable_run_folder_is_reported(start: Start, write_spec: WriteSpec, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    line = error_line(start("train", write_spec(), "--run-dir", tmp_path / "file" / "run"))
    assert "cannot make the run's folder" in line


def _first_seed_key(ticket: str) -> bytes:
    return parse_ticket(ticket).seeds[0][1]
