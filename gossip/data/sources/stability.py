"""Refuses guesses about private data that depend on a single sample.

Guesses are public, so such a guess would reveal that sample whatever the noise. Repeating them without each sample in
turn would take quadratic time. Instead, the search removes half of the samples, and bisects a half whose removal
changes a guess. That finds an odd sample, but can miss a guess that lies exactly on a threshold for a share of the
samples. Only a schema from the user rules this out.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache

import numpy as np
from numpy.typing import NDArray

from gossip.errors import DataError

Guess = Callable[[NDArray[np.intp]], Mapping[str, object]]
"""Makes all guesses from the samples at these indices. The keys describe the guesses to the user."""


class UnstableGuessError(DataError):
    """One sample decides how private data are read. The arguments describe the sample and the guess."""

    def __str__(self) -> str:
        sample, guess = self.args
        return (
            f"{sample} alone decides {guess}, which --epsilon treats as public; correct or remove it, or check the "
            "schema that gossip data look writes and add --schema FILE"
        )


def refuse_unstable(guess: Guess, count: int, describe: Callable[[int], str]) -> None:
    """Search for a sample without which a guess changes.

    Args:
        guess: Makes the guesses.
        count: The number of samples.
        describe: Names the sample at an index.

    Raises:
        UnstableGuessError: If such a sample is found.
    """

    @cache
    def guesses_without(removed: range) -> Mapping[str, object]:
        return guess(np.delete(np.arange(count), slice(removed.start, removed.stop, removed.step)))

    for key, value in guesses_without(range(0)).items():
        suspects = range(count)
        while len(suspects) > 1:
            halves = suspects[0::2], suspects[1::2]  # interleaved, since files are often sorted
            suspects = next((half for half in halves if guesses_without(half).get(key) != value), range(0))
        if suspects and count > 1:
            raise UnstableGuessError(describe(suspects[0]), key)
