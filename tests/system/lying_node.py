"""Runs a `gossip` node that trains normally, but sends newcomers its weights multiplied by 1,000.

Use it as a prefix of the usual command line: lying_node.py PYTHON -m gossip node ...
"""

from __future__ import annotations

import sys

from gossip.__main__ import main
from gossip.codec.fragment import Fragment
from gossip.mixing.replica import Replica

original_fragment = Replica.fragment


def scaled_fragment(replica: Replica, index: int) -> Fragment | None:
    fragment = original_fragment(replica, index)
    if fragment is not None:
        fragment.x_peaks[:] *= 1_000
    return fragment


Replica.fragment = scaled_fragment  # type: ignore[method-assign, assignment]
sys.argv = ["gossip", *sys.argv[4:]]
main()
