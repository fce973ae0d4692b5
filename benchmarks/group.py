"""`python -m benchmarks.group MODULE NAME …`: measure one group on its own servers. `benchmarks` starts it."""

from __future__ import annotations

import argparse
import importlib
import json
import tempfile
import time
from contextlib import nullcontext
from dataclasses import asdict
from pathlib import Path

from benchmarks.ground import BenchmarkContext
from tiering.embedded import Stack


def main() -> None:
    """Measure the group; save each row at once, so that it survives a later failure."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.group", description=__doc__)
    parser.add_argument("module")
    parser.add_argument("name", help="of the group's first row")
    parser.add_argument("--rows", type=int, required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--full", action="store_true")
    arguments = parser.parse_args()
    began = time.monotonic()
    found = []
    (group,) = [one for one in importlib.import_module(arguments.module).GROUPS if one.names[0] == arguments.name]

    def say(text: str) -> None:
        print(f"[{time.monotonic() - began:5.0f} s] {text}", flush=True)

    with tempfile.TemporaryDirectory(prefix="bench-") as temporary:
        directory = Path(temporary)
        directory.chmod(0o711)  # under root, PostgreSQL runs as nobody
        stack = Stack(directory / "stack", services=group.services)
        with stack if group.services else nullcontext():
            for measured in group.run(
                BenchmarkContext(stack, directory, arguments.rows, arguments.seed, arguments.full, say)
            ):
                row = measured if arguments.full or measured.name not in group.full_only else measured.without_verdict()
                verdict = "" if row.bar is None else " ok"
                if not row.ok:
                    verdict = " (an aim, not reached yet)" if row.is_aim else " MISSED"
                ratio = "" if row.ratio is None else f", ratio {row.ratio:.3g}"
                say(f"  {row.name}: {row.ours:,.4g} {row.unit}{ratio}{verdict}")
                found.append(asdict(row))
                arguments.out.write_text(json.dumps(found, default=lambda number: number.item()))  # NumPy's scalars


if __name__ == "__main__":
    main()
