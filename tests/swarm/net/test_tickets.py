"""Tests that tickets still parse after being mailed or pasted, and that corruption is detected."""

import base64
import hashlib
import textwrap

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import NetworkError
from gossip.swarm.net.security import permit_key
from gossip.swarm.net.tickets import Ticket, mint, parse_ticket, swarm_id

SWARM_KEY = b"s" * 32
NOW = 1_700_000_000.0
SEEDS = [("192.0.2.7:7700", b"a" * 32), ("[2001:db8::7]:7700", b"b" * 32), ("gossip.example:1", b"c" * 32)]


def make_ticket(seeds: int = 3) -> Ticket:
    return mint(SWARM_KEY, SEEDS[:seeds], 60.0, now=NOW)


def test_parse_ticket_ignores_case_and_line_wrapping() -> None:
    ticket = make_ticket()
    text = ticket.text()
    assert "=" not in text
    assert parse_ticket(text) == ticket
    assert parse_ticket("  " + "\r\n".join(textwrap.wrap(text.lower(), 40)) + "\n") == ticket


def test_parse_ticket_ignores_surrounding_text() -> None:
    """A ticket may be pasted with its command, quoted, wrapped, mail-encoded, or read from a UTF-16 file."""
    ticket = make_ticket()
    text = ticket.text()
    wrapped = textwrap.wrap(text, 60)
    command = f"gossip node --join {text}"
    for pasted in (
        f'"{text}"',
        f"“{text}”",
        f"\ufeff{text}\u00a0",
        command,
        f"{command} --listen none",
        f"gossip node --listen none --join={text}",
        f"{command}\nvalid until 2026-12-20 22:54 UTC; connects to 127.0.0.1:7700",
        f"join   on another machine:\n{command}\n",
        "> " + "\n> ".join(["gossip node --join", *wrapped]),
        "=\r\n".join(wrapped) + "=20\r\n",
        "\u200b".join(wrapped),
        command.encode("utf-16").decode(errors="replace"),
        command.encode("utf-8-sig").decode("latin-1"),
    ):
        assert parse_ticket(pasted) == ticket, pasted


def test_mint_sets_expiry_permit_and_swarm_id() -> None:
    ticket = make_ticket()
    assert ticket.expiry == NOW + 60
    assert ticket.permit.key == permit_key(SWARM_KEY, ticket.ticket_id, ticket.expiry)
    assert ticket.swarm_id == swarm_id(SWARM_KEY)


def test_ticket_does_not_leak_keys() -> None:
    ticket = make_ticket()
    assert repr(ticket.ticket_key) not in repr(ticket)
    assert SWARM_KEY not in base64.b32decode(ticket.text() + "=" * (-len(ticket.text()) % 8))


@given(st.data())
def test_parse_ticket_detects_typo(data: st.DataObject) -> None:
    text = make_ticket().text()
    position = data.draw(st.integers(0, len(text) - 2))  # the last letter includes unused padding bits
    letter = data.draw(st.sampled_from([c for c in "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567" if c != text[position]]))
    with pytest.raises(NetworkError, match="typo"):
        parse_ticket(text[:position] + letter + text[position + 1 :])


@given(st.text(max_size=300) | st.text(alphabet="ABCDEFGHIJ234567", max_size=300))
def test_random_text_raises_network_error(text: str) -> None:
    with pytest.raises(NetworkError):
        parse_ticket(text)


@given(st.binary(max_size=200))
def test_forged_content_raises_only_network_error(noise: bytes) -> None:
    """Anybody can compute the checksum, so a valid checksum does not imply valid content."""
    body = b"\x01" + noise
    raw = body + hashlib.sha256(body).digest()[:4]
    try:
        parsed = parse_ticket(base64.b32encode(raw).decode())
        assert 1 <= len(parsed.seeds) <= 8
    except NetworkError:
        pass


def test_truncated_or_overlong_ticket_is_rejected() -> None:
    text = make_ticket().text()
    for length in range(len(text)):
        with pytest.raises(NetworkError):
            parse_ticket(text[:length])
    with pytest.raises(NetworkError, match="at most 4096"):
        parse_ticket(text * 100)


def test_mint_rejects_invalid_seeds() -> None:
    for seeds in ([], SEEDS * 3):
        with pytest.raises(NetworkError, match="1 to 8"):
            mint(SWARM_KEY, seeds, now=NOW)
    with pytest.raises(NetworkError, match="HOST:PORT"):
        mint(SWARM_KEY, [("*:7700", b"a" * 32)], now=NOW)
