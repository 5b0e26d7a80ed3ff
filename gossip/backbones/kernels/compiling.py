"""The decorator `kernel` for this folder. A change here does not make those of gossip/kernels/ compile again."""

from __future__ import annotations

import hashlib
from pathlib import Path

from gossip.kernels import compiling
from gossip.kernels.cache_folder import shared_folder

_LOCAL_SOURCES = b"".join(path.read_bytes() for path in sorted(Path(__file__).parent.glob("*.py")))
SOURCES = hashlib.sha256(compiling.SOURCES.encode() + _LOCAL_SOURCES).hexdigest()


def kernel(function):
    """As `gossip.kernels.compiling.kernel`; the machine code is kept until a source of either folder changes."""
    compiled = compiling.kernel(function)
    cache = compiled._cache
    folder = shared_folder(SOURCES) or cache.cache_path
    cache._cache_file = compiling.CacheFile(folder, cache._impl.filename_base, SOURCES)
    return compiled
