"""Tests that a twelve-word recovery phrase restores its secret, and that typos are detected."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import SpecError
from gossip.swarm.identity.phrase import SECRET_BYTES, encode_phrase, read_phrase
from gossip.swarm.identity.words import WORDS

SECRET = bytes(range(SECRET_BYTES))


def test_words_have_unique_four_letter_prefixes() -> None:
    """2,048 words encode 11 bits each, and users may write down only the first four letters."""
    assert len(WORDS) == len({word[:4] for word in WORDS}) == 2048
    assert sorted(WORDS) == WORDS and all(4 <= len(word) <= 8 and word.isascii() and word.islower() for word in WORDS)


@given(st.binary(min_size=SECRET_BYTES, max_size=SECRET_BYTES))
def test_phrase_round_trip(secret: bytes) -> None:
    """Numbering, upper case and abbreviated words are accepted too."""
    phrase = encode_phrase(secret)
    assert len(phrase.split()) == 12 and read_phrase(phrase) == secret
    numbered_list = "\n".join(f"{number}. {word[:4].upper()}" for number, word in enumerate(phrase.split(), 1))
    assert read_phrase(numbered_list) == secret


def test_typo_error_suggests_nearest_word() -> None:
    """The user should not have to guess which of the twelve words is wrong."""
    words = encode_phrase(SECRET).split()
    typo = words[2][:1] + words[2][2:] + "x"
    with pytest.raises(SpecError, match=f"word 3, '{typo}', is not in the word list; is it '{words[2]}'"):
        read_phrase(" ".join([*words[:2], typo, *words[3:]]))


@pytest.mark.parametrize(
    ("change", "expected_error"),
    [
        (lambda words: words[:11], "a phrase of 11 words: expected 12"),
        (lambda words: [], "a phrase of 0 words"),
        (lambda words: [words[1], words[0], *words[2:]], "out of order"),
        (lambda words: [*words[:11], WORDS[WORDS.index(words[11]) ^ 1]], "is one wrong"),
    ],
)
def test_invalid_phrase_is_rejected(change, expected_error: str) -> None:  # type: ignore[no-untyped-def]
    """Accepting a wrong phrase would silently create a different identity."""
    with pytest.raises(SpecError, match=expected_error):
        read_phrase(" ".join(change(encode_phrase(SECRET).split())))
