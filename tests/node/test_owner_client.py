"""Tests how the owner's commands resolve a member's name for a ban, and a time for a rollback."""

import json
import struct
import time
from pathlib import Path

import pytest

from gossip.builtin.runs.folder import create_folder
from gossip.builtin.spec import load
from gossip.errors import SpecError
from gossip.node.checkpoint import FORMAT
from gossip.node.owner_client import LISTED_MEMBERS_MAX, member_to_ban, resolve_member, resolve_rollback_time
from gossip.swarm.net.member_names import MemberNames
from gossip.swarm.protocol.interface.messages import Greeting, Greetings

# Public keys in hex: of the owner's node (N0), two other live members, and a member that has left.
N0, N1, N2, DEPARTED = (digits * 8 for digits in ("a0a0b0b0", "a1a1b1b1", "a1a1c2c2", "deadbeef"))
ALIVE_KEYS = [N0, N1, N2]
KNOWN_KEYS = [N0, N1, N2, DEPARTED]
NAMES = {N0[:8]: "n0", N1[:8]: "n1", DEPARTED[:8]: "n1"}
KEY_HINT = ". For a name that gossip thanks shows, give the key beside it"


@pytest.mark.parametrize(
    ("query", "key"), [("n1", N1), (N2[:8], N2), (N2[:8].upper(), N2), (N2, N2), (DEPARTED[:8], DEPARTED)]
)
def test_member_is_resolved_by_name_or_key_prefix(query: str, key: str) -> None:
    """A reused name refers to the live member. A member that has left can still be banned by its key."""
    assert resolve_member(ALIVE_KEYS, KNOWN_KEYS, query, NAMES, own=N0) == key


@pytest.mark.parametrize(
    ("query", "expected_error"),
    [
        ("n7", f"n7: no member has this name or key; the others are a1a1c2c2, n1 (a1a1b1b1){KEY_HINT}"),
        ("a1a1", f"a1a1: no member has this name or key; the others are a1a1c2c2, n1 (a1a1b1b1){KEY_HINT}"),
        ("n0", "n0: this is your own node; the others are a1a1c2c2, n1 (a1a1b1b1)"),
    ],
)
def test_unknown_or_own_name_is_rejected(query: str, expected_error: str) -> None:
    """Four digits of a key are never enough, even if they are unique, since a mistaken ban cannot be undone."""
    with pytest.raises(SpecError) as error:
        resolve_member(ALIVE_KEYS, KNOWN_KEYS, query, NAMES, own=N0)
    assert str(error.value) == expected_error


def test_duplicate_name_error_lists_both_keys() -> None:
    names = {N1[:8]: "node", N2[:8]: "node"}
    with pytest.raises(SpecError, match=r"2 members have this name; .*: node \(a1a1b1b1\), node \(a1a1c2c2\)$"):
        resolve_member(ALIVE_KEYS, KNOWN_KEYS, "node", names, own=N0)


def test_error_truncates_long_member_list() -> None:
    keys = [f"{number:08x}" * 8 for number in range(LISTED_MEMBERS_MAX + 5)]
    with pytest.raises(SpecError, match=f" and 5 more{KEY_HINT}$"):
        resolve_member(keys, keys, "n7", {}, own="")
    with pytest.raises(SpecError, match="there are no other members"):
        resolve_member([N0], [N0], "n7", {}, own=N0)


def test_listed_rollback_time_selects_its_checkpoint(tmp_path: Path) -> None:
    """The error lists checkpoint times rounded up to a second, so that typing a listed time selects that checkpoint.

    A rounded-down time would select the previous checkpoint, which may be hours older. A rollback cannot be undone.
    """
    run = create_folder(load("mnist-mlp"), tmp_path / "run")
    now = time.mktime((2026, 1, 5, 12, 0, 0, 0, 0, -1))
    run.checkpoints.folder.mkdir(exist_ok=True)
    for step, ago_s in ((1, 600.5), (2, 60.5)):
        head = json.dumps({"__metadata__": {"format": FORMAT, "notes": json.dumps({"saved_at": now - ago_s})}}).encode()
        (run.checkpoints.folder / f"checkpoint-{step}.safetensors").write_bytes(struct.pack("<Q", len(head)) + head)
    with pytest.raises(SpecError, match=r"11:50:00, 11:59:00$"):
        resolve_rollback_time(run, "11:00", now)
    assert resolve_rollback_time(run, "11:59:00", now) == (now - 60, now - 60)


def make_names(direct: dict[str, str], reported: dict[str, dict[str, str]] | None = None) -> MemberNames:
    """Build MemberNames from the names that members sent for themselves and reported for their peers."""
    member_names = MemberNames()
    for key, name in direct.items():
        member_names.on_greeting(bytes.fromhex(key), Greeting(version="0.4.0", name=name))
    for key, names in (reported or {}).items():
        entries = tuple((bytes.fromhex(other), "0.4.0", name) for other, name in names.items())
        member_names.on_list(bytes.fromhex(key), Greetings(entries))
    return member_names


@pytest.mark.parametrize(
    "member_names",
    [
        make_names({N0: "", N1: "Bert", N2: "Anna"}),
        make_names({N0: ""}, {N0: {N1: "Bert", N2: "Anna"}}),  # behind NAT, and linked with the owner's node
        # N2 reports false names, but what members say about themselves takes precedence.
        make_names({N0: "", N1: "Bert", N2: "Anna"}, {N2: {N1: "Anna", N2: "Bert"}}),
    ],
)
def test_member_is_resolved_by_display_name(member_names: MemberNames) -> None:
    assert member_to_ban(ALIVE_KEYS, KNOWN_KEYS, "Anna", NAMES, N0, member_names) == N2
    assert member_to_ban(ALIVE_KEYS, KNOWN_KEYS, "n1", NAMES, N0, member_names) == N1


@pytest.mark.parametrize(
    ("query", "member_names", "expected_error"),
    [
        ("Anna", make_names({N1: "Anna", N2: "Anna"}), f"2 members have this name .*{N1}.*{N2}"),
        ("Anna", make_names({N1: "Anna", N2: "\u0410nna"}), "2 members"),  # with a Cyrillic A
        ("Anna", make_names({N1: "Anna", N2: "anna "}), "2 members"),
        # The other member with this name has left.
        ("Anna", make_names({N0: "", N1: "Anna", N2: ""}, {N0: {DEPARTED: "Anna"}}), "2 members"),
        ("n1", make_names({N2: "n1"}), "2 members"),
        (N1[:8], make_names({N2: N1[:8]}), f"2 members .*{N1}"),
        ("Anna", make_names({N0: "", N2: ""}, {N2: {N1: "Anna"}}), "only through other members.*a1a1b1b1"),
        ("Anna", make_names({N0: "", N2: "Anna"}), r"names of 1 of the members are not known.*Anna \(a1a1c2c2\)"),
        ("anna", make_names({N0: "", N1: "", N2: "Anna"}), r"no member has exactly this name.*Anna \(a1a1c2c2\)"),
        ("Anna", make_names({N0: "Anna", N1: "", N2: ""}), "this is your own node"),
        ("Carl", make_names({N2: "Anna"}), r"no member has this name or key; the others are Anna \(a1a1c2c2\), n1 "),
    ],
)
def test_ambiguous_or_unconfirmed_display_name_is_rejected(
    query: str, member_names: MemberNames, expected_error: str
) -> None:
    """Whatever members call themselves or each other, the whole key still works."""
    with pytest.raises(SpecError, match=expected_error):
        member_to_ban(ALIVE_KEYS, KNOWN_KEYS, query, NAMES, N0, member_names)
    assert member_to_ban(ALIVE_KEYS, KNOWN_KEYS, N1, NAMES, N0, member_names) == N1


def test_banned_member_no_longer_claims_its_name() -> None:
    member_names = make_names({N0: "", N1: "", N2: "Anna", DEPARTED: "Anna"})
    assert member_to_ban(ALIVE_KEYS, KNOWN_KEYS, "Anna", NAMES, N0, member_names, banned=[DEPARTED]) == N2
    with pytest.raises(SpecError, match=r"Anna \(a1a1c2c2\).* is banned already"):
        member_to_ban([N0, N1], KNOWN_KEYS, "Anna", NAMES, N0, member_names, banned=[N2, DEPARTED])
