"""The decorators `kernel` and `shared_function`: they compile functions with Numba, and keep the machine code on disk.

Numba compiles a cached function again only after a change of its own source file. But machine code contains the
functions that it calls: after an edit or an upgrade of conv.py, a cached step.py would still compute the old layers. So
here a change of any source that a function may call makes it compile again: see `sources_hash`. Several nodes may
compile at the same time: see `CacheFile`.

Kernels copy arrays with loops instead of slice assignments. For a slice assignment, Numba also compiles the string
formatting of a shape mismatch error, which takes seconds.

Each kernel's machine code includes a copy of every kernel that it calls, directly or indirectly. A large function that
is called from many places is a `shared_function` instead: compiled once, and linked by its name. The first start with
an empty cache then takes 9 s of CPU time instead of 35 (analysis/bench/compile.py measures it).
"""

import contextlib
import hashlib
import pickle
from collections.abc import Callable
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import llvmlite.binding as llvm
from numba import njit, types
from numba.core import event
from numba.core.caching import IndexDataCacheFile
from numba.core.ccallback import CFunc
from numba.core.runtime import rtsys

from gossip.kernels.cache_folder import find_folder, shared_folder, warn_if_cache_is_temporary

PACKAGE = Path(__file__).parents[1]
# Cache files may belong to another user, fail on a full disk, or be truncated by a power failure.
CACHE_ERRORS = (OSError, EOFError, pickle.UnpicklingError)

find_folder()


@lru_cache
def sources_hash(folder: Path) -> str:
    """Return the SHA-256 of all sources that the kernels in `folder` may call, in hexadecimal.

    Those are in the folders named `kernels` beside it, and beside each of its parents in the package.
    """
    parents = [parent for parent in folder.parents if parent.is_relative_to(PACKAGE)] or [PACKAGE]
    sources = sorted(path for parent in parents for path in parent.glob("kernels/*.py"))
    return hashlib.sha256(b"".join(map(Path.read_bytes, sources))).hexdigest()


def _folder_of(function) -> Path:
    return Path(function.__code__.co_filename).parent


def kernel(function=None, *, fastmath=False):
    """Compile on first call, and keep the machine code on disk until a source changes. Calls release the GIL.

    `fastmath` selects the allowed floating-point optimisations, as for numba.njit.
    """
    if function is None:
        return partial(kernel, fastmath=fastmath)
    compiled = njit(cache=True, nogil=True, fastmath=fastmath)(function)
    _install_cache_file(compiled, _folder_of(function))
    return compiled


def shared_function(*arguments):
    """Declare a function that only kernels call. It takes numbers and pointers of these types, and returns nothing.

    `link` compiles it, and has to be called before the first kernel runs.
    """

    def declare(function):
        compiled = CFunc(function, (tuple(arguments), types.void), locals={}, options={})
        compiled.enable_caching()
        _install_cache_file(compiled, _folder_of(function))
        name = f"gossip_{function.__name__}_{sources_hash(_folder_of(function))[:16]}"
        _shared_functions[name] = compiled
        return types.ExternalFunction(name, types.void(*arguments))

    return declare


_shared_functions: dict[str, Any] = {}  # symbol -> CFunc; holding the reference keeps the machine code loaded
_linked_symbols: set[str] = set()


def link() -> None:
    """Compile or load each `shared_function` that is not linked yet, and register its symbol with the linker."""
    for step in steps_to_link().values():
        step()


def steps_to_link() -> dict[str, Callable[[], None]]:
    """Return the remaining work of `link`: one callable for each unlinked function, by name and in order."""
    return {
        compiled._pyfunc.__name__: partial(_link, symbol, compiled)
        for symbol, compiled in _shared_functions.items()
        if symbol not in _linked_symbols
    }


def is_fully_cached() -> bool:
    """Return whether every `shared_function` is cached for this processor. If not, compiling will take long."""
    return not uncached_functions()


def uncached_functions() -> list[str]:
    """Return the name of each `shared_function` that the disk cache lacks for this processor."""
    return [compiled._pyfunc.__name__ for compiled in _shared_functions.values() if not _is_cached(compiled)]


def has_machine_code(compiled) -> bool:
    """Return whether a kernel is cached for this processor, with any argument types."""
    return compiled._cache._cache_file.has_any(compiled._cache._index_key((), compiled.targetctx.codegen()))


def kernel_cache_path(compiled) -> Path:
    """Return the folder in which a kernel's machine code is kept."""
    return Path(compiled._cache._cache_file._cache_path)


def on_first_compilation(report: Callable[[], object]) -> contextlib.AbstractContextManager[None]:
    """Return a context in which `report` is called when Numba first compiles. Loading from the cache does not count."""
    return event.install_listener("numba:compile", _FirstCompilation(report))


class _FirstCompilation(event.Listener):
    def __init__(self, on_compiling: Callable[[], object]) -> None:
        self._on_compiling = on_compiling
        self._has_reported = False

    def on_start(self, _: event.Event) -> None:
        if not self._has_reported:
            self._has_reported = True
            self._on_compiling()

    def on_end(self, _: event.Event) -> None:
        pass


def _is_cached(compiled) -> bool:
    key = compiled._cache._index_key(compiled._sig, compiled._targetdescr.target_context.codegen())
    return compiled._cache._cache_file.has(key)


def _link(symbol, compiled) -> None:
    compiled.compile()
    llvm.add_symbol(symbol, compiled.address)
    _linked_symbols.add(symbol)


class CacheFile(IndexDataCacheFile):
    """A function's machine code on disk. Several processes may compile the function at the same time.

    Numba stores each signature in a numbered file, and adds the number to an index before it writes the file. So two
    processes can pick the same number. A reader can also follow a new index entry to a stale file from older sources,
    and crash. Here a file is named after its signature, and written before it is entered into the index. At worst an
    entry is lost, and the function is compiled again.
    """

    def __init__(self, cache_path, filename_base, source_stamp, prebuilt_path=None) -> None:
        super().__init__(cache_path, filename_base, source_stamp)
        self._prebuilt = IndexDataCacheFile(prebuilt_path or cache_path, filename_base, source_stamp)

    def load(self, key):
        """Return the machine code from the cache folder, or else from __pycache__ next to the source.

        `gossip warmup` writes to __pycache__ when it runs during the build of a read-only container image.
        """
        with contextlib.suppress(*CACHE_ERRORS):
            return super().load(key) or self._prebuilt.load(key)
        return None

    def has(self, key) -> bool:
        """Return whether `load` would find machine code for `key`."""
        with contextlib.suppress(*CACHE_ERRORS):
            return key in self._load_index() or key in self._prebuilt._load_index()
        return False

    def has_any(self, key) -> bool:
        """Return whether the function of `key` is cached for the same processor, with any argument types."""
        with contextlib.suppress(*CACHE_ERRORS):
            # A key's first element is the argument types, and the rest identifies the processor and the function.
            return any(cached_key[1:] == key[1:] for cached_key in (*self._load_index(), *self._prebuilt._load_index()))
        return False

    def save(self, key, data) -> None:
        warn_if_cache_is_temporary()
        name = self._data_name_pattern.format(number=int(hashlib.sha256(repr(key).encode()).hexdigest()[:12], 16))
        self._save_data(name, data)
        self._save_index({**self._load_index(), key: name})

    def _load_index(self):
        with contextlib.suppress(*CACHE_ERRORS):
            return super()._load_index()
        return {}


def _install_cache_file(compiled, source_folder: Path) -> None:
    """Give a compiled function our cache file, which is invalidated when any kernel's source changes."""
    # Numba has no public interface for this. tests/kernels/test_compiling.py fails if these names change.
    cache = compiled._cache
    sources = sources_hash(source_folder)
    folder = shared_folder(sources) or cache.cache_path
    cache._cache_file = CacheFile(folder, cache._impl.filename_base, sources, source_folder / "__pycache__")
    cache._guard_against_spurious_io_errors = partial(contextlib.suppress, *CACHE_ERRORS)
    cache.load_overload = partial(_load_machine_code, cache)


def _load_machine_code(cache, signature, target_context):
    """Load machine code from the disk cache, or return None if it is not cached.

    Numba's own loader first imports all of its implementations, from linear algebra to dictionaries. That costs 20 MB
    and half of a node's time for loading kernels. Numba still imports them before it compiles anything.
    """
    rtsys.initialize(target_context)  # start Numba's runtime, which does reference counting for arrays
    with cache._guard_against_spurious_io_errors():
        overload = cache._load_overload(signature, target_context)
        if overload is not None:
            _compact_to_bitcode(overload.library)
        return overload
    return None


def _compact_to_bitcode(library) -> None:
    """Replace a loaded kernel's LLVM module with its bitcode, which takes an eighth of the memory.

    The module is needed again only to compile a function that calls this kernel.
    """
    module = library._shared_module
    library._shared_module = None
    bitcode = module.as_bitcode()
    module.close()

    def restore_module():
        if library._shared_module is None:
            library._shared_module = llvm.parse_bitcode(bitcode)
        return library._shared_module

    library._get_module_for_linking = restore_module
