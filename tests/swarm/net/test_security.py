"""Tests for key files, permits, and the verification of the hello that opens every link.

The hello is the dialer's first message. It proves that the dialer holds a permit, an expiring credential derived from
the swarm's secret key, and carries the hash of the dialer's experiment settings (the spec).
"""

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import NetworkError, PeerError
from gossip.platforms.files import is_private
from gossip.swarm.description import without_owner
from gossip.swarm.net import security
from gossip.swarm.net.security import (
    FixedKeys,
    HelloRefusal,
    HelloVerifier,
    KeyPair,
    Permit,
    VerifiedHello,
    Welcome,
    encode_refusal,
    encode_welcome,
    load_or_create_keys,
    make_hello,
    mint_permit,
    parse_hello,
    parse_reply,
    spec_hash,
)
from gossip.swarm.protocol.interface.messages import ADDRESS_CHARS_MAX, Greeting

SWARM_KEY = b"s" * 32
DIALER = b"d" * 32
LISTENER = b"l" * 32
OTHER = b"o" * 32
SPEC = b'{"name":"test"}'
NOW = 1_700_000_000.0


def verifier(now: float = NOW) -> HelloVerifier:
    return HelloVerifier(FixedKeys(SWARM_KEY), LISTENER, spec_hash(SPEC), lambda: now)


def hello(permit: Permit | None = None, spec: bytes = b"", address: str = "") -> bytes:
    permit = permit or mint_permit(SWARM_KEY, valid_for_s=60, now=NOW)
    return make_hello(permit, DIALER, LISTENER, spec, address)


def refusal_code(verdict: VerifiedHello | HelloRefusal) -> str:
    assert isinstance(verdict, HelloRefusal)
    assert verdict.reason
    return verdict.code


def test_valid_hello_is_admitted_and_fits_size_limit() -> None:
    address = "[2001:db8::7]:65535"
    verdict = verifier().verify(hello(address=address), DIALER)
    assert verdict == VerifiedHello(DIALER, address, wants_spec=True, swarm_key=SWARM_KEY)
    longest = "a" * (ADDRESS_CHARS_MAX - 6) + ":65535"
    assert len(hello(address=longest)) <= security.HELLO_BYTES_MAX
    assert parse_hello(hello(address=longest)).address == longest


def test_hello_with_matching_spec_does_not_request_it() -> None:
    assert verifier().verify(hello(spec=SPEC), DIALER) == VerifiedHello(
        DIALER, "", wants_spec=False, swarm_key=SWARM_KEY
    )


def test_hello_with_ownerless_spec_requests_full_spec() -> None:
    """An experiment file has no owner, because the owner's key is generated when the swarm is founded."""
    spec_with_owner = b'{"name":"test","owner":"' + b"0f" * 32 + b'"}'
    file_spec = without_owner(spec_with_owner)
    hello_verifier = HelloVerifier(
        FixedKeys(SWARM_KEY), LISTENER, spec_hash(spec_with_owner), lambda: NOW, spec_hash(file_spec)
    )
    assert hello_verifier.verify(hello(spec=file_spec), DIALER) == VerifiedHello(
        DIALER, "", wants_spec=True, swarm_key=SWARM_KEY
    )
    assert hello_verifier.verify(hello(spec=spec_with_owner), DIALER) == VerifiedHello(
        DIALER, "", wants_spec=False, swarm_key=SWARM_KEY
    )
    other = spec_with_owner.replace(b"0f0f", b"aaaa")
    assert refusal_code(hello_verifier.verify(hello(spec=other), DIALER)) == "BAD_SPEC", "another owner's swarm"


def test_another_spec_is_refused() -> None:
    assert refusal_code(verifier().verify(hello(spec=b"other"), DIALER)) == "BAD_SPEC"


def test_hello_cannot_be_replayed_between_other_keys() -> None:
    assert refusal_code(verifier().verify(hello(), OTHER)) == "BAD_TICKET"
    other_verifier = HelloVerifier(FixedKeys(SWARM_KEY), OTHER, spec_hash(SPEC), lambda: NOW)
    assert refusal_code(other_verifier.verify(hello(), DIALER)) == "BAD_TICKET"


def test_permit_expiry_cannot_be_extended() -> None:
    """The permit's key is derived from its expiry."""
    permit = mint_permit(SWARM_KEY, valid_for_s=60, now=NOW)
    assert refusal_code(verifier().verify(hello(replace(permit, expiry=2**32 - 1)), DIALER)) == "BAD_TICKET"


def test_expiry_allows_one_minute_of_clock_skew() -> None:
    permit = mint_permit(SWARM_KEY, valid_for_s=60, now=NOW)
    assert isinstance(verifier(NOW + 60 + 59).verify(hello(permit), DIALER), VerifiedHello)
    assert refusal_code(verifier(NOW + 60 + 61).verify(hello(permit), DIALER)) == "TICKET_EXPIRED"


def test_other_protocol_version_is_refused() -> None:
    frame = bytearray(hello())
    frame[4] = 9  # the protocol version byte
    verdict = verifier().verify(bytes(frame), DIALER)
    assert refusal_code(verdict) == "BAD_VERSION"
    assert isinstance(verdict, HelloRefusal) and "expected 9" in verdict.reason


def test_replies_round_trip() -> None:
    greeting = Greeting("0.9.0", "Anna")
    assert parse_reply(encode_welcome(SWARM_KEY, SPEC, greeting), LISTENER) == Welcome(
        LISTENER, SWARM_KEY, SPEC, greeting
    )
    refusal = HelloRefusal("BAD_SPEC", "not ours")
    assert parse_reply(encode_refusal(refusal), LISTENER) == refusal


def test_refusal_of_a_future_version_is_still_understood() -> None:
    frame = bytearray(encode_refusal(HelloRefusal("BAD_VERSION", "use 2")))
    frame[4] = 2  # the protocol version byte
    assert parse_reply(bytes(frame), LISTENER) == HelloRefusal("BAD_VERSION", "use 2")


def test_refusal_text_is_sanitised() -> None:
    reply = parse_reply(encode_refusal(HelloRefusal("<script>", "\x1b[2J" + "x" * 1000)), LISTENER)
    assert isinstance(reply, HelloRefusal)
    assert reply.code == "REFUSED"
    assert reply.reason.isprintable() and len(reply.reason) <= 300


@given(st.binary(max_size=300), st.booleans())
def test_parsers_raise_only_peer_error(noise: bytes, is_prefixed: bool) -> None:
    frame = (b"gsip\x02" if is_prefixed else b"") + noise
    for parse in (parse_hello, lambda frame: parse_reply(frame, LISTENER)):
        try:
            parse(frame)
        except PeerError as error:
            assert error.code in ("BAD_HELLO", "BAD_WELCOME", "BAD_VERSION")


@given(st.integers(0, 57), st.integers(1, 255))  # a hello without an address has 58 bytes
def test_corrupted_hello_is_never_admitted(position: int, flip: int) -> None:
    frame = bytearray(hello(spec=SPEC))
    frame[position] ^= flip
    assert not isinstance(verifier().verify(bytes(frame), DIALER), VerifiedHello)


def test_key_file_is_created_once_and_private(tmp_path: Path) -> None:
    path = tmp_path / "key"
    keys = load_or_create_keys(path)
    assert load_or_create_keys(path) == keys
    assert len(keys.public) == len(keys.secret) == 32
    assert is_private(path)
    assert keys.secret.hex() not in repr(keys)


@pytest.mark.parametrize("content", ["", "gossip secret key 1: abc", "gossip secret key 1: zz" * 4, "ä"])
def test_invalid_key_file_error_gives_advice(tmp_path: Path, content: str) -> None:
    path = tmp_path / "key"
    path.write_text(content, encoding="latin-1")
    path.chmod(0o600)
    with pytest.raises(NetworkError, match="delete it"):
        load_or_create_keys(path)


@pytest.mark.posix("chmod")
def test_world_readable_key_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "key"
    load_or_create_keys(path)
    path.chmod(0o644)
    with pytest.raises(NetworkError, match="chmod 600"):
        load_or_create_keys(path)


def test_inaccessible_key_path_raises(tmp_path: Path) -> None:
    with pytest.raises(NetworkError, match="choose a folder"):
        load_or_create_keys(tmp_path / "nowhere" / "key")
    (tmp_path / "folder").mkdir()
    with pytest.raises(NetworkError, match="cannot read"):
        load_or_create_keys(tmp_path / "folder")


def test_key_pair_is_recovered_from_secret() -> None:
    keys = KeyPair.new()
    assert KeyPair.from_secret(keys.secret) == keys
