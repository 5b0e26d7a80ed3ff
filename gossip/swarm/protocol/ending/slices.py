"""Requests slices from peers, and answers their requests.

A request waits at the peer until the slice is there. It is repeated now and then, since a full queue drops messages. A
peer that has already answered says so. Links keep the order of messages, so if that reply finds the request still open,
the answer was lost. No timeout has to guess how slow a link is, and no slice is sent twice without need.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

from gossip.swarm.protocol.exchanging.token_bucket import TokenBucket
from gossip.swarm.protocol.interface.bookkeeping import put_newest
from gossip.swarm.protocol.interface.events import Effect, Send, SendPayload
from gossip.swarm.protocol.interface.mean_events import DecodeSlice, EncodeSlice, SliceDecoded, SliceEncoded
from gossip.swarm.protocol.interface.messages import FULL_BITS, OWNERS_MAX, Header, PayloadKind, Refusal, SliceRequest

REPEAT_S = 2.0
EXTRA_BITS = (2, 6)  # for blocks that could not be decoded once or twice; then they get FULL_BITS
WAITING_MAX = 8 * OWNERS_MAX  # requests of one peer
ANSWERED_MAX = 1_024  # answered requests that are remembered
ENCODING_MAX = 4  # answers that are encoded at once, unless there is an upload cap
NOT_READY_S = 0.1  # the wait before a model that could not be read is tried again


@dataclass(slots=True)
class _Open:
    job: int
    peer: bytes
    request: SliceRequest
    repeat_at: float  # infinite while the answer is decoded


@dataclass(frozen=True, slots=True)
class Fetched:
    """The outcome of a request."""

    job: int
    peer: bytes
    index: int
    is_result: bool
    is_valid: bool


class SliceRequests:
    """The requests of this node that are not answered yet."""

    def __init__(self) -> None:
        self._open: dict[int, _Open] = {}  # by number
        self._number = 0

    def next_deadline(self) -> float:
        return min((entry.repeat_at for entry in self._open.values()), default=math.inf)

    def awaits(self, job: int, peer: bytes) -> bool:
        return any((entry.job, entry.peer) == (job, peer) for entry in self._open.values())

    def ask(self, job: int, peer: bytes, request: SliceRequest, now: float) -> list[Effect]:
        """Send a request under a new number."""
        self._number += 1
        request = replace(request, number=self._number)
        self._open[self._number] = _Open(job, peer, request, now + REPEAT_S)
        return [Send(peer, request)]

    def cancel(self, job: int, peer: bytes | None = None) -> None:
        """Forget a job's requests, or only those to one peer."""
        self._open = {
            number: entry for number, entry in self._open.items() if entry.job != job or peer not in (None, entry.peer)
        }

    def on_tick(self, now: float) -> list[Effect]:
        due = [entry for entry in self._open.values() if entry.repeat_at <= now]
        for entry in due:
            entry.repeat_at = now + REPEAT_S
        return [Send(entry.peer, entry.request) for entry in due]

    def on_answer(self, peer: bytes, number: int, body: bytes) -> list[Effect]:
        if (entry := self._awaited(peer, number)) is None:
            return []
        entry.repeat_at = math.inf
        return [DecodeSlice(entry.job, peer, entry.request, body)]

    def on_already_answered(self, peer: bytes, number: int, now: float) -> list[Effect]:
        if (entry := self._awaited(peer, number)) is None:
            return []
        del self._open[number]
        return self.ask(entry.job, peer, entry.request, now)

    def on_decoded(self, event: SliceDecoded, now: float) -> tuple[list[Effect], Fetched | None]:
        """Ask for blocks that need more bits, or return the outcome of the request."""
        if (entry := self._open.pop(event.number, None)) is None:
            return [], None
        request = entry.request
        if event.missing and request.sent_bits < FULL_BITS:
            more = (request.bits + extra for extra in EXTRA_BITS if request.bits + extra > request.sent_bits)
            again = replace(request, sent_bits=next(more, FULL_BITS), blocks=event.missing)
            return self.ask(entry.job, entry.peer, again, now), None
        is_valid = event.is_valid and not event.missing
        return [], Fetched(entry.job, entry.peer, request.index, request.is_result, is_valid)

    def _awaited(self, peer: bytes, number: int) -> _Open | None:
        entry = self._open.get(number)
        return entry if entry is not None and entry.peer == peer and entry.repeat_at < math.inf else None


class SliceAnswers:
    """The requests of peers, which are answered as their slices become ready and the upload cap allows."""

    def __init__(self, bucket: TokenBucket, incarnation: int) -> None:
        self._bucket = bucket
        self._incarnation = incarnation
        self._waiting: dict[tuple[bytes, int], SliceRequest] = {}  # by peer and number, oldest first
        self._encoding: dict[tuple[bytes, int], SliceRequest] = {}
        self._answered: dict[tuple[bytes, int], None] = {}
        self._retry_at = math.inf

    @property
    def has_requests(self) -> bool:
        return bool(self._waiting)

    def next_deadline(self) -> float:
        return self._retry_at

    def on_request(self, peer: bytes, request: SliceRequest) -> list[Effect]:
        key = peer, request.number
        if key in self._answered:
            return [Send(peer, Refusal(PayloadKind.SLICE, request.number, "ANSWERED"))]
        if key not in self._encoding and sum(other == peer for other, _ in self._waiting) < WAITING_MAX:
            self._waiting[key] = request
        return []

    def forget(self, peer: bytes) -> None:
        """Forget a peer whose link has closed. If it restarts, it uses the same numbers again."""
        self._waiting = {key: request for key, request in self._waiting.items() if key[0] != peer}
        self._encoding = {key: request for key, request in self._encoding.items() if key[0] != peer}
        self._answered = {key: None for key in self._answered if key[0] != peer}

    def keep_only(self, tags: Iterable[int]) -> None:
        """Forget the waiting requests that belong to other plans."""
        self._waiting = {key: request for key, request in self._waiting.items() if request.plan in tags}

    def serve(self, job_for: Callable[[SliceRequest], int | None], now: float) -> list[Effect]:
        """Begin to encode answers. `job_for` returns the job that has a request's slice, or None if none has it yet."""
        if now < self._retry_at < math.inf:
            return []
        self._retry_at = math.inf
        effects: list[Effect] = []
        for key, request in list(self._waiting.items()):
            if len(self._encoding) >= (1 if self._bucket.has_cap else ENCODING_MAX):
                break
            if (job := job_for(request)) is None:
                continue
            if self._bucket.balance(now) < 0:
                self._retry_at = self._bucket.time_when_available(now, 1.0)
                break
            self._encoding[key] = self._waiting.pop(key)
            effects.append(EncodeSlice(job, key[0], request))
        return effects

    def on_encoded(self, event: SliceEncoded, now: float) -> list[Effect]:
        key = event.peer, event.number
        if (request := self._encoding.pop(key, None)) is None:
            return []
        if event.body is None:
            self._waiting[key] = request
            self._retry_at = now + NOT_READY_S
            return []
        put_newest(self._answered, key, None, ANSWERED_MAX)
        return [SendPayload(event.peer, Header(PayloadKind.SLICE, self._incarnation, event.number, 0), event.body)]
