"""A copy in the CPU's memory of numbers that the user's loop changes. Exchanges change the copy at any time.

`turn` brings the two together, some pieces at a time: it adds to the user's numbers what exchanges have changed in the
copy, and copies them. A graphics card does this beside the loop's next steps. Peers move by the same displacement, so
it does no harm that a piece of the copy is some steps old.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

Vector = NDArray[np.float32]
# Adds to the change that a piece of the user's numbers is about to get. Returns what the copy shall not show of that.
Correct = Callable[[Vector, slice], Vector | None]
UNDER_WAY_MAX = 8  # pieces that a graphics card copies at once: each takes 2 MB of pinned memory


class Numbers(Protocol):
    """Numbers of the user's, seen as one vector in pieces. `exact` and `rounded` are float32, as long as the piece.

    Where the user keeps fewer bits, `exact` is what the numbers would be in float32, `rounded` what they are.
    """

    @property
    def size(self) -> int: ...
    @property
    def pieces(self) -> Sequence[slice]:
        """Together 0 to size."""

    def check(self) -> None:
        """Called before the first piece of each round. Raises SpecError where these are other numbers than before."""

    def begin(self, piece: int, change: Vector) -> None:
        """Add a change, and begin to copy the sum. `change` may be overwritten afterwards."""

    def is_ready(self, piece: int) -> bool:
        """Whether `end` need not wait."""

    def end(self, piece: int, exact: Vector, rounded: Vector) -> None:
        """Write the copy that `begin` began."""

    def write(self, piece: int, exact: Vector, rounded: Vector) -> None:
        """Replace the numbers by `exact`, and write to `rounded` what they are now."""


def _uncorrected(change: Vector, piece: slice) -> None:
    return None


class Mirror:
    """copy: float32[size], zeros beyond the numbers. Whoever calls a method or uses the copy holds the same lock."""

    def __init__(self, numbers: Numbers, size: int, correct: Correct = _uncorrected) -> None:
        self.copy = np.zeros(size, np.float32)
        self.is_finite = True  # every number copied so far was
        self._numbers = numbers
        self._correct: Correct = _uncorrected  # the first copy only reads
        # The user's numbers as the copy knows them. What the copy has beyond them is still to be added to them.
        self._known = np.zeros(size, np.float32)
        longest = max(piece.stop - piece.start for piece in numbers.pieces)
        self._exact, self._rounded = np.empty((2, longest), np.float32)
        self._next = 0  # piece to begin with in this round
        self._under_way: deque[tuple[int, Vector | None]] = deque()  # pieces, and what the copy shall not show of each
        self.refresh()
        self._correct = correct

    def turn(self, has_time: Callable[[], bool] = lambda: True, waits: bool = False) -> bool:
        """Begin or end pieces, at least one, while there is time. True once a round over all of them is complete.

        waits: for a graphics card too. Raises SpecError where the user has replaced the numbers by others.
        """
        if self._next == 0:
            self._numbers.check()
        while self._is_unfinished:
            if self._under_way and (waits or self._numbers.is_ready(self._under_way[0][0])):
                self._end(*self._under_way.popleft())
            elif self._next < len(self._numbers.pieces) and len(self._under_way) < UNDER_WAY_MAX:
                self._begin(self._next)
                self._next += 1
            else:
                return False
            if not has_time() and self._is_unfinished:
                return False
        self._next = 0
        return True

    def refresh(self) -> None:
        """Bring all pieces together, now."""
        self._next = 0
        while not self.turn(waits=True):
            pass

    def break_off(self) -> None:
        """End the round that is under way, so that others may use the numbers. The copy stays as it is."""
        while self._under_way:
            self._end(*self._under_way.popleft(), is_wanted=False)
        self._next = 0

    def give(self) -> None:
        """Replace the user's numbers by the copy."""
        self.break_off()
        for number, piece in enumerate(self._numbers.pieces):
            self._numbers.write(number, self.copy[piece], self._known[piece])

    @property
    def spare(self) -> Vector:
        """Memory as long as the copy, free to use until the next `give`."""
        return self._known

    @property
    def _is_unfinished(self) -> bool:
        return self._next < len(self._numbers.pieces) or bool(self._under_way)

    def _begin(self, number: int) -> None:
        piece = self._numbers.pieces[number]
        change = self._exact[: piece.stop - piece.start]
        np.subtract(self.copy[piece], self._known[piece], out=change)
        self._known[piece] = self.copy[piece]
        self._under_way.append((number, self._correct(change, piece)))
        self._numbers.begin(number, change)

    def _end(self, number: int, hidden: Vector | None, is_wanted: bool = True) -> None:
        piece = self._numbers.pieces[number]
        exact, rounded = (array[: piece.stop - piece.start] for array in (self._exact, self._rounded))
        self._numbers.end(number, exact, rounded)
        if not is_wanted:
            return
        if hidden is not None:
            exact -= hidden
            rounded -= hidden
        copy, known = self.copy[piece], self._known[piece]
        np.subtract(copy, known, out=known)  # what exchanges have changed since `_begin`
        np.add(exact, known, out=copy)
        np.copyto(known, rounded)
        with np.errstate(over="ignore", invalid="ignore"):
            self.is_finite = self.is_finite and math.isfinite(float(np.dot(exact, exact)))
