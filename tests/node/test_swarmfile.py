"""Tests for swarm.json: round trips, permissions, and errors for damaged files.

The file lets a node rejoin its swarm. When the swarm's owner bans a member, the swarm's secret key is replaced.
"""

from pathlib import Path

import msgspec
import pytest

from gossip.errors import SpecError
from gossip.node.swarmfile import Endpoint, KeyHistory, SwarmFile, read_swarm_file, write_swarm_file
from gossip.platforms.files import is_private
from gossip.swarm.protocol.interface.messages import Command, SwarmKey
from gossip.swarm.protocol.run_state.swarm_keys import EarlierKey, SavedSwarmKeys

# The public keys of this node and of three peers.
LOCAL_KEY, KEY_A, KEY_B, KEY_C = ((letter * 32).encode().hex() for letter in "oabc")
FILE = SwarmFile(
    swarm_id=bytes(8).hex(),
    swarm_key=bytes(32).hex(),
    spec_hash=bytes(8).hex(),
    key=LOCAL_KEY,
    incarnation=3,
    seeds=(Endpoint("a:1", KEY_A), Endpoint("b:1", KEY_B)),
    members=(Endpoint("c:1", KEY_C), Endpoint("b:2", KEY_B), Endpoint("me:1", LOCAL_KEY)),
)


def test_swarm_file_round_trips_and_is_private(tmp_path: Path) -> None:
    """The file holds the swarm's secret key."""
    assert read_swarm_file(tmp_path) is None
    write_swarm_file(tmp_path, FILE)
    write_swarm_file(tmp_path, msgspec.structs.replace(FILE, incarnation=4))
    loaded = read_swarm_file(tmp_path)
    assert loaded == msgspec.structs.replace(FILE, incarnation=4)
    assert is_private(tmp_path / "swarm.json")
    assert {path.name for path in tmp_path.iterdir()} == {".gitignore", "swarm.json"}


def test_endpoints_list_members_before_seeds() -> None:
    """Each peer appears once with its latest address, and this node is excluded."""
    assert FILE.endpoints() == (Endpoint("c:1", KEY_C), Endpoint("b:2", KEY_B), Endpoint("a:1", KEY_A))


def test_file_from_0_1_0_has_an_empty_key_history(tmp_path: Path) -> None:
    """That version had no bans, so it never rotated the key."""
    old = msgspec.json.decode(msgspec.json.encode(FILE))
    del old["history"]
    (tmp_path / "swarm.json").write_bytes(msgspec.json.encode(old))
    loaded = read_swarm_file(tmp_path)
    assert loaded == FILE and loaded.decode_saved_keys() == SavedSwarmKeys(key=bytes(32))


def test_key_history_round_trips_after_a_ban(tmp_path: Path) -> None:
    """The old key authenticates members that were offline. The owner's signature lets them accept the new key."""
    # A ban with sequence number 7, and the new key that comes with it. The 64-byte values are dummy signatures.
    ban = Command(7, "ban", KEY_A, b"s" * 64)
    key = SwarmKey(7, b"n" * 32, b"t" * 64)
    write_swarm_file(tmp_path, FILE.after_ban(ban, key))
    loaded = read_swarm_file(tmp_path)
    assert loaded is not None
    keys = loaded.decode_saved_keys()
    assert keys == SavedSwarmKeys(key=key.key, announcement=key, earlier=(EarlierKey(bytes(32), 0),), commands=(ban,))
    assert KeyHistory.of(keys) == loaded.history
    # Malformed histories: a key rotation without a signature, a short old key, an invalid command, and a non-hex key.
    for history in (
        {"began": 7},
        {"earlier": [["00", 0]]},
        {"commands": [[0, "ban", KEY_A, "00"]]},
        {"met": {"x": 1.0}},
    ):
        write_swarm_file(tmp_path, msgspec.structs.replace(FILE, history=msgspec.convert(history, KeyHistory)))
        with pytest.raises(SpecError, match=r"swarm\.json: damaged"):
            read_swarm_file(tmp_path)


@pytest.mark.parametrize("damage", [b"", b"{", b"[]", b"{}", b'{"format": 1}', b"\xff"])
def test_damaged_file_raises_spec_error(tmp_path: Path, damage: bytes) -> None:
    (tmp_path / "swarm.json").write_bytes(damage)
    with pytest.raises(SpecError, match=r"swarm\.json: damaged .*; remove it"):
        read_swarm_file(tmp_path)


def test_unknown_format_and_truncated_keys_are_rejected(tmp_path: Path) -> None:
    for invalid_fields in ({"format": 2}, {"swarm_key": "00"}, {"members": (Endpoint("c:1", "00"),)}):
        write_swarm_file(tmp_path, msgspec.structs.replace(FILE, **invalid_fields))
        with pytest.raises(SpecError, match="not of this version"):
            read_swarm_file(tmp_path)
