"""Read forged objects of every stored kind, and say what became of each and what it cost: run by test_forged.py."""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import multiprocessing
import random
import resource
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa

from tests.suites.forged import backups, values
from tests.suites.forged.forgery import SEED, Kind
from tiering.errors import TieringError

COUNT = 40
MEMORY_MAX = 500 << 20
SECONDS_MAX = 1.0
_GUARD_BYTES = 8 << 30


def kinds(directory: Path) -> dict[str, Callable[[], Kind]]:
    """List every kind of thing that is stored and read back by this library."""
    return values.kinds(directory) | backups.kinds(directory)


def peak_bytes() -> int:
    """Return the most memory that was resident since `forget_peak`."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith("VmHWM"))


def forget_peak() -> None:
    """Give back what is free, and begin to measure anew. Source: man 5 proc, clear_refs."""
    gc.collect()
    pa.default_memory_pool().release_unused()
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")


def attempt(kind: Kind, number: int, chance: random.Random) -> dict[str, object]:
    """Forge one object and read it; tell what became of it and what it cost. Errors of others get through."""
    forge = kind.forge[number % len(kind.forge)]
    data = forge(chance)
    forget_peak()
    began = time.process_time()
    outcome = "read"
    try:
        kind.read(data)
    except TieringError:
        outcome = "refused"
    seconds = time.process_time() - began
    return {"forge": forge.__name__, "outcome": outcome, "seconds": seconds, "bytes": peak_bytes(), "size": len(data)}


def read_kind(name: str, make: Callable[[], Kind], count: int) -> None:
    """Read the real one, then the forgeries; print a line of JSON for each."""
    kind = make()
    chance = random.Random(f"{SEED} {name}")
    kind.read(kind.real)
    gc.collect()
    gc.freeze()  # what is imported, by this kind too, need not be looked through again for each forgery
    for number in range(count):
        print(json.dumps({"kind": name, "number": number} | attempt(kind, number, chance)), flush=True)


def main(names: list[str], count: int) -> None:
    """Read the forgeries of the kinds with these names; none: of every kind."""
    with tempfile.TemporaryDirectory(prefix="tiering-forged-") as place:
        for name, make in kinds(Path(place)).items():
            if not names or name in names:
                # A process for each: none has the memory of another, nor ends with it.
                child = multiprocessing.get_context("fork").Process(target=read_kind, args=(name, make, count))
                child.start()
                child.join()


if __name__ == "__main__":
    # A guard for the machine. What counts is the memory that is resident, which includes all that is imported.
    resource.setrlimit(resource.RLIMIT_AS, (_GUARD_BYTES, _GUARD_BYTES))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kinds", nargs="*")
    parser.add_argument("--count", type=int, default=COUNT, help="forgeries of each kind")
    options = parser.parse_args()
    gc.freeze()  # or each child would look through the imports, and copy their pages
    main(options.kinds, options.count)
