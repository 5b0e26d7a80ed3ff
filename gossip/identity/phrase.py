"""Encodes a secret as a twelve-word recovery phrase, and decodes it.

Each word encodes 11 bits, for a total of 120 secret bits and a 12-bit checksum. The first four letters of a word are
enough, since no two words begin with the same four.
"""

from __future__ import annotations

import difflib
import hashlib
import re

from gossip.errors import SpecError
from gossip.identity.words import WORDS

SECRET_BYTES = 15
COUNT = 12
_WORD_BITS, _CHECK_BITS, _SHORT = 11, 12, 4
_NUMBERS = {word: number for number, word in enumerate(WORDS)} | {
    word[:_SHORT]: number for number, word in enumerate(WORDS)
}


def phrase_of(secret: bytes) -> str:
    """Return the recovery phrase for a secret of SECRET_BYTES bytes."""
    number = int.from_bytes(secret, "big") << _CHECK_BITS | _check_of(secret)
    places = range(_WORD_BITS * (COUNT - 1), -1, -_WORD_BITS)
    return " ".join(WORDS[number >> place & (1 << _WORD_BITS) - 1] for place in places)


def read_phrase(text: str) -> bytes:
    """Return the secret that a recovery phrase encodes. Case, numbering and line breaks are ignored.

    Raises:
        SpecError: If a word is unknown, or the number of words or the checksum is wrong.
    """
    words = re.findall(r"[^\W\d_]+", text.lower())
    number = 0
    for place, word in enumerate(words, 1):
        if word not in _NUMBERS:
            (nearest,) = difflib.get_close_matches(word[:64], WORDS, 1, cutoff=0.0)
            raise SpecError(f"word {place}, {word[:64]!r}, is not in the word list; is it {nearest!r}?")
        number = number << _WORD_BITS | _NUMBERS[word]
    if len(words) != COUNT:
        raise SpecError(f"a phrase of {len(words)} words: expected {COUNT}, in the order in which they were shown")
    secret = (number >> _CHECK_BITS).to_bytes(SECRET_BYTES, "big")
    if number & (1 << _CHECK_BITS) - 1 != _check_of(secret):
        raise SpecError("all words are valid, but the checksum does not match: is one wrong, or out of order?")
    return secret


def _check_of(secret: bytes) -> int:
    digest = hashlib.sha256(b"gossip phrase 1\0" + secret).digest()
    return int.from_bytes(digest[:2], "big") >> 16 - _CHECK_BITS
