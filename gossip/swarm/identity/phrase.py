"""Encodes a secret as a twelve-word recovery phrase, and decodes it.

Each word encodes 11 bits, for a total of 120 secret bits and a 12-bit checksum. The first four letters of a word are
enough, since no two words share their first four letters.
"""

import difflib
import hashlib
import re

from gossip.errors import SpecError
from gossip.swarm.identity.words import WORDS

SECRET_BYTES = 15
WORD_COUNT = 12
_WORD_BITS = 11
_CHECKSUM_BITS = 12
_PREFIX_LETTERS = 4
_INDEX_BY_WORD = {word: number for number, word in enumerate(WORDS)} | {
    word[:_PREFIX_LETTERS]: number for number, word in enumerate(WORDS)
}


def encode_phrase(secret: bytes) -> str:
    """Return the recovery phrase for a secret of SECRET_BYTES bytes."""
    phrase_bits = int.from_bytes(secret, "big") << _CHECKSUM_BITS | _checksum(secret)
    shifts = range(_WORD_BITS * (WORD_COUNT - 1), -1, -_WORD_BITS)
    return " ".join(WORDS[phrase_bits >> shift & (1 << _WORD_BITS) - 1] for shift in shifts)


def read_phrase(text: str) -> bytes:
    """Return the secret that a recovery phrase encodes. Case, numbering and line breaks are ignored.

    Raises:
        SpecError: If a word is unknown, or the number of words or the checksum is wrong.
    """
    words = re.findall(r"[^\W\d_]+", text.lower())
    phrase_bits = 0
    for position, word in enumerate(words, 1):
        if word not in _INDEX_BY_WORD:
            (nearest,) = difflib.get_close_matches(word[:64], WORDS, 1, cutoff=0.0)
            raise SpecError(f"word {position}, {word[:64]!r}, is not in the word list; is it {nearest!r}?")
        phrase_bits = phrase_bits << _WORD_BITS | _INDEX_BY_WORD[word]
    if len(words) != WORD_COUNT:
        raise SpecError(f"a phrase of {len(words)} words: expected {WORD_COUNT}, in the order in which they were shown")
    secret = (phrase_bits >> _CHECKSUM_BITS).to_bytes(SECRET_BYTES, "big")
    if phrase_bits & (1 << _CHECKSUM_BITS) - 1 != _checksum(secret):
        raise SpecError("all words are valid, but the checksum does not match: is one wrong, or out of order?")
    return secret


def _checksum(secret: bytes) -> int:
    digest = hashlib.sha256(b"gossip phrase 1\0" + secret).digest()
    return int.from_bytes(digest[:2], "big") >> 16 - _CHECKSUM_BITS
