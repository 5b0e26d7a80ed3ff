"""Keeps track of the fragments that a joining node has loaded."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from gossip.codec.fragment import Fragment, fragment_span
from gossip.kernels.blocks import BLOCK


class PartialState:
    """A joining node's state while it arrives: remembers which donor sent which fragment, to take one's part out again.

    Fragments are written to x as they arrive. Only audited fragments, which two donors send, are also kept beside x, a
    copy for each donor. That takes audited x donors x at most 133,600 bytes: 534 kB for two of each.
    """

    def __init__(self, n_blocks: int) -> None:
        self._n_blocks = n_blocks
        self._donor_of: dict[int, bytes] = {}  # donors of the fragments that are not audited
        self._audited: dict[int, dict[bytes, Fragment]] = {}

    def note(self, index: int, peer: bytes, fragment: Fragment, keep: bool) -> None:
        """`peer`'s fragment has been written to x. keep: it is audited, so keep a copy."""
        if keep:
            self._audited.setdefault(index, {})[peer] = fragment
        else:
            self._donor_of[index] = peer

    def keep_only(self, donors: Iterable[bytes]) -> None:
        """Forget the fragments of all other donors. They are still in x, and have to be loaded again."""
        donors = tuple(donors)
        self._donor_of = {index: peer for index, peer in self._donor_of.items() if peer in donors}
        for index, copies in self._audited.items():
            self._audited[index] = {peer: fragment for peer, fragment in copies.items() if peer in donors}

    def audited_of(self, peer: bytes) -> list[Fragment]:
        """`peer`'s copies of audited fragments."""
        return [copies[peer] for copies in self._audited.values() if peer in copies]

    def write_with(self, peer: bytes, x: NDArray[np.float32]) -> None:
        """Write `peer`'s copies of audited fragments to x, float32[padded], a copy of the state."""
        for fragment in self.audited_of(peer):
            fragment.write(x)

    def write_without(self, peer: bytes, x: NDArray[np.float32], untrained: NDArray[np.float32]) -> None:
        """Replace in x what `peer` gave: by another donor's copy if there is one, else by the untrained model's."""
        for index, copies in self._audited.items():
            others = [fragment for donor, fragment in copies.items() if donor != peer]
            if others:
                others[0].write(x)
            elif copies:
                self._copy(index, untrained, x)
        for index, donor in self._donor_of.items():
            if donor == peer:
                self._copy(index, untrained, x)

    def _copy(self, index: int, source: NDArray[np.float32], x: NDArray[np.float32]) -> None:
        first, count = fragment_span(self._n_blocks, index)
        part = slice(first * BLOCK, (first + count) * BLOCK)
        x[part] = source[part]
