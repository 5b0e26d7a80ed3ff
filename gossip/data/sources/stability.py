"""Checks, for differential privacy, that no single sample decides how a data set is read.

Settings such as a column's type are guessed from the data and published without noise. A guess that depends on one
sample would therefore reveal that sample. Repeating the guesses without each sample in turn would take quadratic time.
Instead, the search removes each half of the samples in turn, and recurses into a half whose removal changes a guess.

This finds a sample that differs from all the rest. It can miss a guess that lies exactly on a threshold, such as "90 %
of the cells are numbers". To rule that out, the user must give the settings in a schema file.
"""

from collections.abc import Callable, Mapping
from functools import cache

import numpy as np
from numpy.typing import NDArray

from gossip.errors import DataError

Guess = Callable[[NDArray[np.intp]], Mapping[str, object]]
"""Guesses all settings from the samples at the given indices. Returns each setting's value by its user-facing name."""


class UnstableGuessError(DataError):
    """One sample decides how private data are read. The arguments describe the sample and the guess."""

    def __str__(self) -> str:
        sample, guess = self.args
        return (
            f"{sample} alone decides {guess}, which --epsilon treats as public; correct or remove that sample, or "
            "run gossip data look, check the schema that it writes, and pass that file with --schema FILE"
        )


def refuse_unstable(guess: Guess, count: int, describe: Callable[[int], str]) -> None:
    """Search for a sample whose removal changes a guess.

    Args:
        guess: Guesses the settings from a subset of the samples.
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
