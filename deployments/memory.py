"""Give memory back that a process had for a moment: by its imports, by a full backup."""

from __future__ import annotations

import ctypes
import re
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

EVERY_SECONDS = 60.0
MADV_DONTNEED = 4
MAPPING = re.compile(r"(?P<begin>[0-9a-f]+)-(?P<end>[0-9a-f]+) (?P<rights>\S{4}) \S+ \S+ \d+ *(?P<file>.*)")


def give_back() -> None:
    """Return free heap to the system, and drop the pages of libraries: what is used comes back from its file.

    Does nothing on systems other than Linux.
    """
    if sys.platform != "linux":
        return
    libc = ctypes.CDLL(None)
    if hasattr(libc, "malloc_trim"):  # glibc only
        libc.malloc_trim(0)
    libc.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    for begin, end in unchanged_libraries(Path("/proc/self/smaps").read_text(encoding="utf-8")):
        libc.madvise(begin, end - begin, MADV_DONTNEED)


def give_back_often() -> None:
    """Do it once a minute from now on."""

    def work() -> None:
        while not pause.wait(EVERY_SECONDS):
            give_back()

    pause = threading.Event()
    threading.Thread(target=work, name="give back memory", daemon=True).start()


def unchanged_libraries(smaps: str) -> Iterator[tuple[int, int]]:
    """List where files are mapped to be read or run, except where the process has written: that would be lost."""
    begin = end = 0
    for line in smaps.splitlines():
        if mapping := MAPPING.match(line):
            is_library = mapping["rights"] in ("r-xp", "r--p") and mapping["file"].startswith("/")
            begin, end = (int(mapping[bound], 16) if is_library else 0 for bound in ("begin", "end"))
        elif end and line.split() == ["Anonymous:", "0", "kB"]:
            yield begin, end
