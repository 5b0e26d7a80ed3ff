"""Compiles the backbones' kernels with their own cache key, so that editing them does not recompile gossip/kernels/."""

from __future__ import annotations

import hashlib
from pathlib import Path

from gossip.kernels import compiling
from gossip.kernels.cache_folder import shared_folder

_LOCAL_SOURCES = b"".join(path.read_bytes() for path in sorted(Path(__file__).parent.glob("*.py")))
# The cache key: a hash of the source files in this folder and in gossip/kernels/.
SOURCES_HASH = hashlib.sha256(compiling.KERNEL_SOURCES_HASH.encode() + _LOCAL_SOURCES).hexdigest()


def kernel(function):
    """Compile a function with Numba, like `gossip.kernels.compiling.kernel`.

    The machine code is cached until a source file in this folder or in gossip/kernels/ changes.
    """
    compiled = compiling.kernel(function)
    cache = compiled._cache
    folder = shared_folder(SOURCES_HASH) or cache.cache_path
    cache._cache_file = compiling.CacheFile(folder, cache._impl.filename_base, SOURCES_HASH)
    return compiled
