"""Collects members' software versions and display names, from their own greetings and from their peers' reports.

A greeting is the self-description that a member sends when it connects. A member can choose any name, and can lie about
its peers. So each claimed name is stored together with its source.
"""

import unicodedata
from collections import Counter
from typing import NamedTuple

from gossip.swarm.protocol.interface.messages import Greeting, Greetings

# Maps characters that resemble a Latin letter, in upper or lower case, to that letter: ASCII, then Cyrillic, then
# Greek.
_LOOKALIKES = str.maketrans(
    "01i|"
    "\u0430\u0432\u0435\u043a\u043c\u043d\u043e\u0440\u0441\u0442\u0443\u0445\u0455\u0456\u0458"
    "\u03b1\u03b2\u03b5\u03b6\u03b7\u03b9\u03ba\u03bc\u03bd\u03bf\u03c1\u03c4\u03c5\u03c7",
    "olll" + "abekmhopctyxslj" + "abezhlkmnoptyx",
)


class Claim(NamedTuple):
    """A member's reported version and name. `name` is "" if it has none."""

    version: str
    name: str


class MemberNames:
    """Versions and names, by the members' public keys."""

    def __init__(self) -> None:
        self._direct_claims: dict[bytes, Claim] = {}  # what each member has told us about itself
        self._peer_claims: dict[bytes, dict[bytes, Claim]] = {}  # reporting peer -> described member -> claim

    def on_greeting(self, peer: bytes, greeting: Greeting) -> None:
        self._direct_claims[peer] = Claim(greeting.version, greeting.name)

    def on_list(self, peer: bytes, greetings: Greetings) -> None:
        self._peer_claims[peer] = {key: Claim(version, name) for key, version, name in greetings.members}

    def lookup(self, key: bytes) -> Claim | None:
        """Return the member's own claim, else the most common one among its peers; None if there is no claim."""
        claims = self._claims(key)
        return Counter([claim for claim in claims if claim.name] or claims).most_common(1)[0][0] if claims else None

    def has_similar_name(self, key: bytes, name: str) -> bool:
        """Return whether any claim gives this member `name`, or a name that looks like it."""
        return any(claim.name and _normalise(claim.name) == _normalise(name) for claim in self._claims(key))

    def is_confirmed(self, key: bytes, name: str, trusted: bytes) -> bool:
        """Return whether the member itself sent exactly this name, to us or to the node with the key `trusted`."""
        claim = self._direct_claims.get(key) or self._peer_claims.get(trusted, {}).get(key)
        return claim is not None and claim.name == name

    def _claims(self, key: bytes) -> list[Claim]:
        if key in self._direct_claims:
            return [self._direct_claims[key]]
        return [claims[key] for claims in self._peer_claims.values() if key in claims]


def _normalise(name: str) -> str:
    """Normalise a name so that most lookalikes, which differ in case, spaces, accents or alphabet, compare equal."""
    # The Unicode categories M and Z are combining marks (accents) and spaces.
    letters = (char for char in unicodedata.normalize("NFKD", name) if unicodedata.category(char)[0] not in "MZ")
    return "".join(letters).casefold().translate(_LOOKALIKES)
