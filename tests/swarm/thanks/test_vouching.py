"""Tests for Vouching, which records each peer's work and asks peers for their names and contribution reports.

A contribution report (`Thanks`) lists peers in its field `helpers`, each as (key, name, exchanges, samples, seconds).
`Vouch` is the instruction to send such a report.
"""

from gossip.swarm.net import wire
from gossip.swarm.protocol.interface.events import Effect, Send, Vouch
from gossip.swarm.protocol.interface.messages import (
    CONTRIBUTORS_MAX,
    CONTROL_BYTES_MAX,
    COUNT_MAX,
    NAME_CHARS_MAX,
    Thanks,
    ThanksRequest,
)
from gossip.swarm.protocol.run_state.vouching import (
    ANSWER_EVERY_S,
    CREDITED_GAP_MAX_S,
    FIRST_REQUEST_EXCHANGES,
    Vouching,
)

A = b"a" * 32
B = b"b" * 32
MAX_RATE = 1_000.0  # the highest plausible training speed, in samples per second


def exchange(vouching: Vouching, peer: bytes, times: int, per_s: float = 100.0, start_s: float = 0.0) -> list[Effect]:
    """Simulate `times` exchanges, one a second, with a peer that claims `per_s` samples a second."""
    effects: list[Effect] = []
    for second in range(times):
        now = start_s + second
        effects += vouching.on_exchanged(peer, int(now * per_s), MAX_RATE, now)
    return effects


def test_credit_is_limited_to_plausible_observed_progress() -> None:
    """Samples from before the first exchange are not credited, and impossible speeds are capped."""
    vouching = Vouching()
    exchange(vouching, A, 11, start_s=50.0)
    exchange(vouching, B, 11, per_s=1e12)
    assert {helper[0]: helper[2:] for helper in vouching.thanks().helpers} == {A: (11, 1_000, 10), B: (11, 10_000, 10)}


def test_absence_is_not_credited() -> None:
    """A long gap adds no seconds, and a sample counter that restarts subtracts no samples."""
    vouching = Vouching()
    vouching.on_exchanged(A, 100, MAX_RATE, 0.0)
    vouching.on_exchanged(A, 300, MAX_RATE, CREDITED_GAP_MAX_S + 1)
    vouching.on_exchanged(A, 10, MAX_RATE, CREDITED_GAP_MAX_S + 2)
    assert vouching.thanks().helpers == ((A, "", 3, 200, 1),)


def test_report_requests_back_off() -> None:
    vouching = Vouching()
    assert exchange(vouching, A, FIRST_REQUEST_EXCHANGES - 1) == []
    assert exchange(vouching, A, 1, start_s=9.0) == [Send(A, ThanksRequest())]
    request_count = 0
    for second in range(1_000):
        if vouching.on_exchanged(B, 0, MAX_RATE, float(second)):
            vouching.on_thanks(B, Thanks("Bert", ()))
            request_count += 1
    assert 10 < request_count < 40
    assert vouching.thanks().helpers[0][:2] == (B, "Bert") and list(vouching.peer_records) == [B]


def test_request_rate_stays_within_answer_rate_limit() -> None:
    """Every request must be answered, even with 100 exchanges per second."""
    requester, responder = Vouching(), Vouching("Anna")
    for tick in range(10_000):
        now = tick / 100
        if requester.on_exchanged(A, 0, MAX_RATE, now):
            (answer,) = responder.on_request(B, now)
            assert isinstance(answer, Vouch)
            requester.on_thanks(A, answer.thanks)


def test_unsolicited_report_is_ignored() -> None:
    """Otherwise any peer could fill our memory, and assign names to other members."""
    vouching = Vouching()
    vouching.on_thanks(A, Thanks("Anna", ()))
    exchange(vouching, A, 1)
    vouching.on_thanks(A, Thanks("Anna", ()))
    assert not vouching.peer_records and vouching.thanks().helpers[0][1] == ""


def test_answers_are_rate_limited_per_peer() -> None:
    """An answer can be ten thousand times as large as the request."""
    vouching = Vouching("Anna")
    assert vouching.on_request(A, 0.0) == [Vouch(A, Thanks("Anna", ()))]
    assert vouching.on_request(A, 1.0) == [] and vouching.on_request(B, 1.0)
    assert vouching.on_request(A, ANSWER_EVERY_S)


def test_new_keys_do_not_evict_contributors() -> None:
    """The number of recorded peers is bounded, and the largest possible report still fits into a message."""
    vouching = Vouching()
    exchange(vouching, A, 3)
    for number in range(2 * CONTRIBUTORS_MAX):
        exchange(vouching, number.to_bytes(32, "big"), 1)
    helpers = vouching.thanks().helpers
    assert len(helpers) == CONTRIBUTORS_MAX and helpers[0][0] == A
    name = "\U0001f600" * NAME_CHARS_MAX
    longest = Thanks(name, ((A, name, COUNT_MAX, COUNT_MAX, COUNT_MAX),) * CONTRIBUTORS_MAX, A, 2 * A)
    frame = wire.encode_message(longest)
    assert len(frame) < CONTROL_BYTES_MAX and wire.decode_message(frame) == longest


def test_counts_continue_after_restart() -> None:
    """Work that a peer did while this node was down is not credited."""
    original, restarted = Vouching(), Vouching()
    exchange(original, A, 11)
    restarted.restore(original.state_dict())
    exchange(restarted, A, 11, start_s=5_000.0)
    assert restarted.thanks().helpers == ((A, "", 22, 2_000, 20),)
