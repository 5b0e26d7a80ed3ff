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


class Ahead(Protocol):
    """Lets the copy run ahead of the user's numbers. Vectors are float32, as long as the piece."""

    @property
    def is_extending(self) -> bool:
        """Whether `extend` is to be called."""

    def lead(self, copy: Vector, piece: slice) -> Vector | None:
        """May add to this piece of the copy. Returns by how much it is meant to be ahead; None for nothing."""

    def extend(self, moved: Vector, piece: slice) -> None:
        """The user has changed the piece by so much. Lengthen that, in place, to what the copy gets."""


class Mirror:
    """copy: float32[size], zeros beyond the numbers. Whoever calls a method or uses the copy holds the same lock."""

    def __init__(self, numbers: Numbers, size: int, ahead: Ahead | None = None) -> None:
        self.copy = np.zeros(size, np.float32)
        self.is_finite = True  # every number copied so far was
        self._numbers = numbers
        self._ahead: Ahead | None = None  # the first copy only reads
        # The user's numbers as the copy knows them. What it has beyond them and its lead is still to be added.
        self._known = np.zeros(size, np.float32)
        longest = max(piece.stop - piece.start for piece in numbers.pieces)
        self._exact, self._rounded = np.empty((2, longest), np.float32)
        self._next = 0  # piece to begin with in this round
        self._under_way: deque[int] = deque()  # pieces
        self.refresh()
        self._ahead = ahead

    def turn(self, has_time: Callable[[], bool] = lambda: True, waits: bool = False) -> bool:
        """Begin or end pieces, at least one, while there is time. True once a round over all of them is complete.

        waits: for a graphics card too. Raises SpecError where the user has replaced the numbers by others.
        """
        if self._next == 0:
            self._numbers.check()
        while self._is_unfinished:
            if self._under_way and (waits or self._numbers.is_ready(self._under_way[0])):
                self._end(self._under_way.popleft())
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
            self._end(self._under_way.popleft(), is_wanted=False)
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
        lead = None if self._ahead is None else self._ahead.lead(self.copy[piece], piece)
        np.subtract(self.copy[piece], self._known[piece], out=change)
        self._known[piece] = self.copy[piece]
        if lead is not None:
            change -= lead
            self._known[piece] -= lead
        self._under_way.append(number)
        self._numbers.begin(number, change)

    def _end(self, number: int, is_wanted: bool = True) -> None:
        piece = self._numbers.pieces[number]
        exact, rounded = (array[: piece.stop - piece.start] for array in (self._exact, self._rounded))
        self._numbers.end(number, exact, rounded)
        if not is_wanted:
            return
        copy, known = self.copy[piece], self._known[piece]
        if self._ahead is not None and self._ahead.is_extending:
            moved = np.subtract(exact, known, out=known)
            self._ahead.extend(moved, piece)
            copy += moved
        else:
            np.subtract(copy, known, out=known)  # the lead, and what exchanges have changed since `_begin`
            np.add(exact, known, out=copy)
        np.copyto(known, rounded)
        with np.errstate(over="ignore", invalid="ignore"):
            self.is_finite = self.is_finite and math.isfinite(float(np.dot(exact, exact)))
