"""Collects members' software versions and display names, from their own greetings and from their peers' reports.

A member can choose any name, and can lie about its peers. So each claim is kept together with its source.
"""

from __future__ import annotations

import unicodedata
from collections import Counter
from typing import NamedTuple

from gossip.protocol.interface.messages import Greeting, Greetings

# Characters that look like a Latin letter in some case: digits, then Cyrillic, then Greek.
_LOOKALIKES = str.maketrans(
    "01i|"
    "\u0430\u0432\u0435\u043a\u043c\u043d\u043e\u0440\u0441\u0442\u0443\u0445\u0455\u0456\u0458"
    "\u03b1\u03b2\u03b5\u03b6\u03b7\u03b9\u03ba\u03bc\u03bd\u03bf\u03c1\u03c4\u03c5\u03c7",
    "olll" + "abekmhopctyxslj" + "abezhlkmnoptyx",
)


class Claim(NamedTuple):
    """A member's reported version and name. `version` is "" for 0.3.0 and older; `name` is "" if it has none."""

    version: str
    name: str


class MemberNames:
    """Versions and names, by the members' public keys."""

    def __init__(self) -> None:
        self._own: dict[bytes, Claim] = {}  # from the greeting on our own link
        self._listed: dict[bytes, dict[bytes, Claim]] = {}  # by the member that lists them

    def on_greeting(self, peer: bytes, greeting: Greeting) -> None:
        self._own[peer] = Claim(greeting.version, greeting.name)

    def on_list(self, peer: bytes, greetings: Greetings) -> None:
        self._listed[peer] = {key: Claim(version, name) for key, version, name in greetings.members}

    def of(self, key: bytes) -> Claim | None:
        """Return the member's own claim, else the most common one among its peers; None if there is no claim."""
        claims = self._claims(key)
        return Counter([claim for claim in claims if claim.name] or claims).most_common(1)[0][0] if claims else None

    def may_be_called(self, key: bytes, name: str) -> bool:
        """Return whether any claim gives this member `name`, or a name that looks like it."""
        return any(claim.name and _outline(claim.name) == _outline(name) for claim in self._claims(key))

    def is_confirmed(self, key: bytes, name: str, trusted: bytes) -> bool:
        """Return whether the member itself sent exactly this name, to us or to the node with the key `trusted`."""
        own = self._own.get(key)
        claim = own if own is not None and own.version else self._listed.get(trusted, {}).get(key)
        return claim is not None and claim.name == name

    def _claims(self, key: bytes) -> list[Claim]:
        own = self._own.get(key)
        listed = [claims[key] for claims in self._listed.values() if key in claims]
        if own is None:
            return listed
        # An older member sends no greeting, but its peers may know its name.
        return [own] if own.version else [own, *(claim for claim in listed if not claim.version)]


def _outline(name: str) -> str:
    """Normalise a name so that most lookalikes, which differ in case, spaces, accents or alphabet, compare equal."""
    letters = (sign for sign in unicodedata.normalize("NFKD", name) if unicodedata.category(sign)[0] not in "MZ")
    return "".join(letters).casefold().translate(_LOOKALIKES)
