"""Selects a stratified subset of the training data for quick trials. The class proportions are preserved.

The selection depends only on the labels and a seed. numpy is imported lazily, so that an experiment with an
error is refused before anything heavy is imported.
"""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from gossip.errors import SpecError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

SAMPLE_EXPECTED = 'a share above 0 %, at most 100 %, such as "10%", or a number of samples, such as 2000'
_SEED_SALT = 0x73616D70  # added to the seed, so that other uses of the same seed draw other numbers


@dataclass(frozen=True, slots=True)
class Sample:
    """The size of the training subset, as a fraction or a count. The default is all data. See `parse_sample`."""

    share: float = 1.0  # above 0, at most 1
    count: int = 0  # number of samples; if it is not 0, `share` is ignored

    @property
    def is_all(self) -> bool:
        return self.count == 0 and self.share == 1.0

    def size(self, available: int, class_count: int) -> int:
        """Return the subset's size. Raises SpecError if it is above `available` or below the number of classes."""
        size = self.count or round(self.share * available)
        if size > available:
            raise SpecError(f"expected at most {available:,}: the data set has no more training samples")
        if size < class_count and not self.is_all:
            raise SpecError(
                f"{size} of {available:,} samples: expected at least {class_count}, one of every class; "
                "give a larger share, or a number"
            )
        return size

    def check(self, available: int, class_count: int, shards: int) -> None:
        """Raise SpecError if the size is invalid, or too small to divide the subset into `shards` parts."""
        if (size := self.size(available, class_count)) < shards:
            raise SpecError(
                f"{size:,} samples leave some of {shards:,} shards empty; expected fewer shards, or more samples"
            )

    def take(self, labels: NDArray[np.uint16], class_count: int, seed: int) -> NDArray[np.int64]:
        """Choose the subset. Each class keeps its proportion, and a non-empty class keeps at least one sample.

        Args:
            labels: uint16[n], each below `class_count`.
            class_count: The number of classes.
            seed: The random seed. With the same seed, a larger subset contains nearly all of a smaller subset.

        Returns:
            The sorted indices of the chosen samples, int64[size].

        Raises:
            SpecError: If the size is above n or below the number of classes.
        """
        import numpy as np

        if self.is_all:
            return np.arange(len(labels), dtype=np.int64)
        sizes = np.bincount(labels, minlength=class_count)
        # RandomState is used because its stream is the same in every version of numpy.
        rng = np.random.RandomState([seed, _SEED_SALT])
        indices_by_class = [rng.permutation(np.flatnonzero(labels == c)) for c in range(class_count)]
        counts = _apportion(sizes, self.size(len(labels), class_count))
        return np.sort(
            np.concatenate([indices[:count] for indices, count in zip(indices_by_class, counts, strict=True)])
        )


def parse_sample(value: str | int) -> Sample:
    """Parse "10%", 2000 or "2000". An empty string selects all data. Raises SpecError for other values."""
    if value == "":
        return Sample()
    match = re.fullmatch(r"\s*([0-9]{1,15}(?:\.[0-9]+)?)\s*(%?)\s*", str(value), re.ASCII)
    if match is None or (not match[2] and "." in match[1]):
        raise SpecError(f"expected {SAMPLE_EXPECTED}")
    sample = Sample(share=float(match[1]) / 100) if match[2] else Sample(count=int(match[1]))
    if not 0 < sample.share <= 1 or (not match[2] and not sample.count):
        raise SpecError(f"expected {SAMPLE_EXPECTED}")
    return sample


def _apportion(sizes: NDArray[np.int64], size: int) -> NDArray[np.int64]:
    """Divide `size` among the classes in proportion to `sizes`, by the largest remainder method.

    Every class that has samples gets at least one, taken from the class that gets most.
    """
    import numpy as np

    exact = sizes * (size / max(1, int(sizes.sum())))
    counts = np.floor(exact).astype(np.int64)
    for c in np.argsort(counts - exact, kind="stable")[: size - int(counts.sum())]:
        counts[c] += 1
    for c in np.flatnonzero((counts == 0) & (sizes > 0)):
        counts[counts.argmax()] -= 1
        counts[c] += 1
    return counts
