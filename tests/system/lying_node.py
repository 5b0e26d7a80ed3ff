"""Runs a `gossip` node that trains normally, but sends joining nodes its weights multiplied by 1,000.

Use it as a prefix of the usual command line: lying_node.py PYTHON -m gossip node ...
"""

import sys

from gossip.__main__ import main
from gossip.codec.fragment import Fragment
from gossip.swarm.mixing.downloads import Downloads

original_fragment = Downloads.fragment


def scaled_fragment(downloads: Downloads, index: int) -> Fragment | None:
    """Return one part of the model download, with its quantization scales (`x_peaks`) multiplied by 1,000."""
    fragment = original_fragment(downloads, index)
    if fragment is not None:
        fragment.x_peaks[:] *= 1_000
    return fragment


Downloads.fragment = scaled_fragment  # type: ignore[method-assign, assignment]
sys.argv = ["gossip", *sys.argv[4:]]  # drop this script's name and "PYTHON -m gossip"
main()
