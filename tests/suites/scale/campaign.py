"""The phases of a run: build the database, measure each operation, and compare the rows."""

from __future__ import annotations

import os
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path

from tests.suites.faults.rows import merge, read
from tests.suites.scale import verdicts
from tests.suites.scale.installation import LargeInstallation
from tests.suites.scale.meter import measure
from tests.suites.scale.operations import Operation
from tests.suites.scale.tables import select_digest
from tests.suites.scale.writer import SteadyWriter
from tiering.launch import command_of


class Campaign:
    """One run, whose results are written to `out` as they come. `problems` has the failures and missed targets."""

    def __init__(self, site: LargeInstallation, size_gb: float, out: Path) -> None:
        self.figures: dict[str, verdicts.Figures] = {}
        self.problems: list[str] = []
        self._site = site
        self._size_gb = size_gb
        self._out = out
        self._began_at = time.monotonic()
        self._sizes: dict[str, int] = {}

    def run(self, operations: Sequence[Operation]) -> None:
        self._set_up()
        writer = SteadyWriter(self._site.setting("hot_pg_url"), self._site.layout.upcoming)
        writer.start()
        try:
            for operation in operations:
                self._check(operation.name, partial(self._run_operation, operation, writer))
                self._save(is_finished=False)
            self._check("compare the rows", partial(self._compare_rows, writer))
            self._save(is_finished=True)
        finally:
            writer.stopping.set()

    def _set_up(self) -> None:
        site = self._site
        self._say(f"loading {self._size_gb:g} GB in {site.directory}")
        site.start_stores()
        site.load()
        for series in site.layout.loaded:
            [(size_bytes,)] = site.sql("SELECT pg_total_relation_size(%s)", [series.table])
            self._sizes[series.table] = size_bytes
            self._say(f"  {series.table}: {len(series.ids):,} rows, {size_bytes / 1e9:.2f} GB")
        self._say("cloning the replica")
        site.clone_replica()
        self._say("starting Prefect and a worker")
        site.run_program(*command_of("tiering.kernels"))  # or the first operation after an edit would compile them
        site.run_command("install")
        site.run_command("up")

    def _check(self, name: str, find_problems: Callable[[], Iterable[str]]) -> None:
        self._say(name)
        try:
            problems = list(find_problems())
        except Exception:
            problems = [traceback.format_exc()]
        for problem in problems:
            self._say(f"  FAILED: {problem}")
            self.problems.append(f"{name}: {problem}")

    def _run_operation(self, operation: Operation, writer: SteadyWriter) -> Iterable[str]:
        if failed := set(operation.needs) - self.figures.keys():
            return [f"not run, because it needs {', '.join(sorted(failed))}"]
        figures = measure(self._site, writer, operation.run)
        self.figures[operation.name] = figures
        for line in verdicts.format_details(figures):
            self._say(f"  {line}")
        smaller = verdicts.find_smaller_result(read(self._out), self._size_gb, operation.name)
        if smaller is None:
            self._say("  CPU time per row: not compared, because no smaller size has a result")
            return verdicts.find_misses(figures, operation.targets)
        smaller_us = smaller["operations"][operation.name]["cpu_us_per_row"]
        self._say(f"  CPU time per row: {figures.cpu_us_per_row / smaller_us:.2f} × that at {smaller['gb']:g} GB")
        return verdicts.find_misses(figures, operation.targets, smaller_us)

    def _compare_rows(self, writer: SteadyWriter) -> Iterator[str]:
        """Generate the rows again, and compare them with the tables. No code of the product takes part."""
        site = self._site
        written = [*site.layout.loaded, *site.added, *writer.finish()]
        for dataset, conditions in site.removed.items():
            generated = " UNION ALL ".join(series.select() for series in written if series.dataset == dataset)
            remaining = f"SELECT * FROM ({generated}) AS written WHERE NOT ({' OR '.join(['false', *conditions])})"
            [expected], [found] = site.sql_together(select_digest(remaining), select_digest(f"TABLE public.{dataset}"))
            if found == expected:
                self._say(f"  {dataset}: the table's {found[0]:,} rows are as expected")
            else:
                yield f"the count and hash of {dataset} are {found} instead of {expected}"
        for (dataset,) in site.sql("SELECT DISTINCT dataset FROM tiering.unit WHERE tier IN ('warm', 'cold')"):
            self._say(f"  {dataset}: its tiered rows were not compared, because they have not been brought back")

    def _save(self, *, is_finished: bool) -> None:
        operations = {
            name: asdict(figures) | {"cpu_us_per_row": figures.cpu_us_per_row} for name, figures in self.figures.items()
        }
        result = {
            "name": f"scale.{self._size_gb:g}gb",
            "gb": self._size_gb,
            "ok": is_finished and not self.problems,
            "cores": os.cpu_count(),
            "seconds": time.monotonic() - self._began_at,
            "table_bytes": self._sizes,
            "problems": self.problems,
            "operations": operations,
        }
        merge(self._out, [result])

    def _say(self, text: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self._began_at), 60)
        print(f"{minutes:3}:{seconds:02} {text}", flush=True)
