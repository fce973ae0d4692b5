"""Decorators that compile functions with Numba, release the GIL, and cache the machine code on disk.

Numba caches next to the source file, or else in the user's cache directory. If neither is writable, a new private
directory is used for this process. Unlike Numba's own cache, this one also loads from read-only directories, such as
those of a container image. Design decision 28 in `docs/decisions/` has the measurements.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import tempfile
from collections.abc import Callable
from typing import Any

import numba
from llvmlite import binding
from numba.core.caching import FunctionCache, IndexDataCacheFile
from numba.core.runtime import nrt

_config: Any = numba.config
_runtime: Any = vars(nrt)["_nrt"]
_cache_misses = itertools.count()
log = logging.getLogger(__name__)


_configured_cache_dir: str = _config.CACHE_DIR
"""The directory in NUMBA_CACHE_DIR; empty if it is not set."""


class _Cache(FunctionCache):
    """A Numba function cache that loads machine code without initializing the compiler, saving 0.7 s and 47 MB.

    Numba's own cache initializes the compiler before every lookup. After a cache miss, Numba still initializes it and
    compiles as usual.
    """

    def __init__(self, function: Callable[..., object]) -> None:
        super().__init__(function)  # type: ignore[no-untyped-call]
        source = function.__code__.co_filename
        locator = self._impl.locator
        directories = [os.path.join(os.path.dirname(source), "__pycache__")]
        if _configured_cache_dir:
            directories.append(os.path.join(_configured_cache_dir, locator.get_suitable_cache_subpath(source)))
        # These are as trusted as the source, or as whoever set the variable.
        self._read_only = [
            IndexDataCacheFile(directory, self._impl.filename_base, locator.get_source_stamp())  # type: ignore[no-untyped-call]
            for directory in directories
            if directory != self.cache_path
        ]

    def load_overload(self, sig: Any, target_context: Any) -> Any:
        """Return the cached overload from the writable or a read-only cache, or None."""
        overload: Any = None
        with self._guard_against_spurious_io_errors():
            overload = self._load_overload(sig, target_context)  # type: ignore[no-untyped-call]
            if overload is None:
                overload = self._load_read_only(sig, target_context)
        if overload is None and next(_cache_misses) == 0:
            log.warning("compiling functions for this CPU, once per installation; this takes up to half a minute")
        return overload

    def _load_read_only(self, sig: Any, target_context: Any) -> Any:
        key = self._index_key(sig, target_context.codegen())  # type: ignore[no-untyped-call]
        for file in self._read_only:
            with contextlib.suppress(OSError):  # readable only by another user
                data = file.load(key)  # type: ignore[no-untyped-call]
                if data is not None:
                    return self._impl.rebuild(target_context, data)
        return None


for _name, _address in _runtime.c_helpers.items():  # cached code calls these; normally the compiler registers them
    binding.add_symbol(_name if _name.startswith("_") else f"NRT_{_name}", _address)


def compiled(function: Callable[..., object]) -> Any:
    """Decorate a function so that Numba compiles it on first call, or loads it from disk. It must not allocate arrays.

    Numba's reference counting of arrays is turned off, because it took a quarter of the time spent decoding rows. The
    Python callers keep the arrays alive instead.
    """
    return _compile_cached(function, _nrt=False)


def compiled_inline(function: Callable[..., object]) -> Any:
    """Compile a function like `compiled`, and force it to be inlined.

    Use this for a function that is called per row with many arrays, because each array is passed as several arguments.
    """
    return _compile_cached(function, _nrt=False, forceinline=True)


def compiled_allocating(function: Callable[..., object]) -> Any:
    """Like `compiled`, for a function that allocates arrays. Do not use it for functions that are called per row."""
    return _compile_cached(function)


def _compile_cached(function: Callable[..., object], **options: Any) -> Any:
    dispatcher: Any = numba.njit(nogil=True, **options)(function)
    dispatcher._cache = _open_cache(function)
    return dispatcher


def _open_cache(function: Callable[..., object]) -> _Cache:
    try:
        return _Cache(function)
    except RuntimeError:  # numba found no writable directory
        # A new private directory: numba trusts its contents, and anyone could have created one with a guessable name.
        _config.CACHE_DIR = tempfile.mkdtemp(prefix="tiering-numba-")
        return _Cache(function)
