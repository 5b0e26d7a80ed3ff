"""Says who has helped a run, and how much, from the words in its folder.

A member counts by what others say of it, never by its own word. Each voice weighs as many exchanges as our own nodes
have completed with it. Our own nodes are one voice, as heavy as the heaviest other one. The lower weighted median
counts: as much as more than half of the weight vouches for. Of a member that our nodes never met, they say that it did
nothing.

So new keys that vouch for each other get nothing, since our nodes have hardly exchanged with them. A single liar gets
nothing for its friends either, since it is never heavier than we are. This cannot stop several members that have all
exchanged with our nodes for long, and lie together; nor one that exchanges but makes no steps. Audits name those.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from gossip.protocol.interface.messages import Thanks
from gossip.thanks.record import Record


class Work(NamedTuple):
    """What a voice says of a member."""

    exchanges: int = 0
    samples: int = 0
    seconds: int = 0


@dataclass(frozen=True, slots=True)
class Helped:
    """A member that has helped, and its work as far as others vouch for it."""

    key: bytes
    name: str  # that its person chose, or ""
    work: Work
    is_own: bool  # one of the nodes whose folders were read


def who_helped(
    records: Iterable[Record], unsound: Collection[bytes] = (), audited: Mapping[bytes, int] | None = None
) -> list[Helped]:
    """The members that have helped, most samples first.

    records: of our own nodes, in one swarm. unsound: members whose work and word count for nothing. audited: members
    whose work we have checked, and on how many samples.
    """
    records, audited = list(records), audited or {}
    own = {record.key for record in records}
    words = _words(records, unsound)
    ours = _together([_says(word) for voice, word in words.items() if voice in own])
    heaviest = max((work.exchanges for work in ours.values()), default=1)
    others = [(ours.get(voice, Work()).exchanges, _says(word)) for voice, word in words.items() if voice not in own]
    found = []
    for member in dict.fromkeys([*ours, *(key for _, says in others for key in says), *audited]):
        if member in unsound:
            continue
        voices = [(weight, says[member]) for weight, says in others if weight and member in says]
        if own != {member}:
            voices.append((heaviest, ours.get(member, Work())))
        samples, seconds = (
            lower_median([(weight, figure(work)) for weight, work in voices])
            for figure in (lambda work: work.samples, lambda work: work.seconds)
        )
        # A voice has exchanged with a member about as often as with us.
        exchanges = sum(min(weight, work.exchanges) for weight, work in voices)
        work = Work(exchanges, max(samples, audited.get(member, 0)), seconds)
        if work.samples:
            found.append(Helped(member, _name_of(member, words, ours), work, member in own))
    return sorted(found, key=lambda each: (-each.work.samples, each.key))


def lower_median(weighted: Iterable[tuple[int, int]]) -> int:
    """The highest value that more than half of the weight reaches; 0 without any. weighted: (weight, value)."""
    weighted = sorted(weighted, key=lambda item: -item[1])
    half, reached = sum(weight for weight, _ in weighted) / 2, 0
    for weight, value in weighted:
        reached += weight
        if reached > half:
            return value
    return 0


def _words(records: list[Record], unsound: Collection[bytes]) -> dict[bytes, Thanks]:
    """Each member's latest word, by its key: what it has seen only grows. Our own nodes' are in their own folders."""
    words: dict[bytes, Thanks] = {}
    own = {record.key for record in records}
    for record in records:
        for member, word in record.signed().items():
            is_later = member not in words or _exchanges_in(word) > _exchanges_in(words[member])
            if member == record.key or (member not in own and member not in unsound and is_later):
                words[member] = word
    return words


def _exchanges_in(word: Thanks) -> int:
    return sum(exchanges for _, _, exchanges, *_ in word.helpers)


def _says(word: Thanks) -> dict[bytes, Work]:
    return {key: Work(*figures) for key, _, *figures in word.helpers}


def _together(voices: list[dict[bytes, Work]]) -> dict[bytes, Work]:
    """What our own nodes say: all their exchanges, and of the rest as much as any of them has seen."""
    found: dict[bytes, Work] = {}
    for says in voices:
        for member, work in says.items():
            before = found.get(member, Work())
            found[member] = Work(
                before.exchanges + work.exchanges,
                max(before.samples, work.samples),
                max(before.seconds, work.seconds),
            )
    return found


def _name_of(member: bytes, words: Mapping[bytes, Thanks], ours: Mapping[bytes, Work]) -> str:
    """Its own word for it, or else that of the voice that we know best."""
    if member in words:
        return words[member].name
    known = sorted(words, key=lambda voice: -ours.get(voice, Work()).exchanges)
    told = (name for voice in known for key, name, *_ in words[voice].helpers if key == member)
    return next(filter(None, told), "")
