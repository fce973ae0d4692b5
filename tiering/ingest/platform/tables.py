"""Rows of the platform into our tables: written to a file first, then loaded part by part, only what is not there so.

So a copy that was killed is called again, and a later call brings what came since.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import date, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa

from tiering.ingest.files.api import load_file
from tiering.ingest.platform.plan.values import jsonb_text
from tiering.ingest.platform.stores.spool import Spool, open_spool
from tiering.model import Dataset
from tiering.query.api import query
from tiering.query.engine import opened, quoted
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions as tables
from tiering.stores.temporary import temporary_directory

MEMORY, THREADS = "80MB", 1
ORDER = "tiering_order"
"""Of rows with one key the last written counts."""

PART_CHARACTERS = 4 << 20
"""What is compared at once: some 27,000 bars, or 20 statements."""


def _text(value: Any) -> str | None:
    if value is None:
        return None
    if isinstance(value, str):
        return value.replace("\0", "\ufffd") if "\0" in value else value  # PostgreSQL stores none
    if isinstance(value, dict | list):
        return jsonb_text(value)
    if isinstance(value, datetime):
        return value.isoformat().replace("+00:00", "Z")
    return (
        value.isoformat() if isinstance(value, date) else str(value).lower() if isinstance(value, bool) else str(value)
    )


class Comparison:
    """Rows that were put aside, beside those that a dataset has in any tier; `types` are those of its columns."""

    def __init__(self, engine: Any, stores: Stores, dataset: Dataset, types: dict[str, str], given: Spool) -> None:
        self._engine, self._stores, self._dataset, self._given = engine, stores, dataset, given
        self.types = types
        self.rows = 0
        """So many were in the parts gone through: one for each key."""

    def parts(self) -> Iterator[None]:
        """Go through the rows by their time, a part at once, beside those of the same time that are there already.

        Of rows with one key the last written counts; a key has its time in it, so they are in one part.
        """
        time, names = quoted(self._dataset.time_column), ", ".join(map(quoted, self.types))
        key = ", ".join(map(quoted, self._dataset.key))
        for first, last, rows in self._given.parts(PART_CHARACTERS):
            self._engine.register("given", rows)
            self._engine.execute(
                f"""CREATE OR REPLACE TABLE part AS SELECT * EXCLUDE ({ORDER}) FROM given
                    QUALIFY row_number() OVER (PARTITION BY {key} ORDER BY {ORDER} DESC) = 1"""
            )
            self._engine.unregister("given")
            self.rows += int(self._one("SELECT count(*) FROM part"))
            within = f"{time} >= '{first}' AND {time} <= '{last}'"
            found = query(
                self._stores,
                f"SELECT {names} FROM {self._dataset.name} WHERE {within}",
                memory_limit=MEMORY,
                threads=THREADS,
            )
            self._engine.register("there", found)
            yield
            self._engine.unregister("there")
            del found, rows
            pa.default_memory_pool().release_unused()  # else the holes that parts leave add up to 100 MB

    def write_wanted(self, file: Path, *, is_replacing: bool) -> int:
        """Write the rows of a part that are not there into a file to load, and of those with other values ours.

        Returns:
            How many.
        """
        listed = ", ".join(f"g.{quoted(name)}" for name in self.types)
        missing, different = self._tests()
        select = f"SELECT {listed} {self._beside()} WHERE {missing} OR ({different} AND {is_replacing})"
        wanted = int(self._one(f"SELECT count(*) FROM ({select})"))
        if wanted:
            self._engine.execute(f"COPY ({select}) TO '{str(file).replace(chr(39), chr(39) * 2)}' (FORMAT parquet)")
        return wanted

    def differences(self) -> tuple[int, int]:
        """Count the rows of a part that are missing, and those that are there with other values."""
        missing, different = self._tests()
        select = f"SELECT count(*) FILTER ({missing}), count(*) FILTER ({different}) {self._beside()}"
        row = self._engine.execute(select).fetchone()
        assert row is not None
        return int(row[0]), int(row[1])

    def _beside(self) -> str:
        same = " AND ".join(self._same(name) for name in self._dataset.key)
        return f"FROM part g LEFT JOIN there t ON {same}"

    def _tests(self) -> tuple[str, str]:
        """Write the conditions of a row that is missing, and of one that has other values."""
        there = f"t.{quoted(self._dataset.key[0])}"
        equal = " AND ".join(self._same(name) for name in self.types if name not in self._dataset.key) or "true"
        return f"{there} IS NULL", f"({there} IS NOT NULL AND NOT ({equal}))"

    def _same(self, name: str) -> str:
        """Compare a text that was written with a typed value, as the type has it."""
        kind = self.types[name]
        column = quoted(name)
        if kind.startswith("timestamp"):
            return f"g.{column}::TIMESTAMPTZ = t.{column}"
        if kind == "inet":
            return f"split_part(g.{column}, '/', 1) IS NOT DISTINCT FROM split_part(t.{column}::VARCHAR, '/', 1)"
        return f"g.{column} IS NOT DISTINCT FROM t.{column}::VARCHAR"

    def _one(self, statement: str) -> Any:
        row = self._engine.execute(statement).fetchone()
        assert row is not None
        return row[0]


@contextmanager
def compared(stores: Stores, dataset: Dataset, rows: Iterable[tuple[str, dict[str, Any]]]) -> Iterator[Comparison]:
    """Put rows aside as text, as a file of a person's would have them; each comes after its value of ORDER."""
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        described = tables.described_columns(connection, tables.hot_parent(dataset.name))
    types = {name: pg_type for name, pg_type, _ in described}
    with open_spool([*types, ORDER], stores.scratch_dir) as given:
        given.add((row[dataset.time_column], [*(_text(row.get(name)) for name in types), order]) for order, row in rows)
        with opened(stores, MEMORY, THREADS) as engine:
            yield Comparison(engine, stores, dataset, types, given)


def load_wanted(comparison: Comparison, stores: Stores, dataset: Dataset, *, is_replacing: bool) -> int:
    """Load what is missing, and what is different where that replaces it, each part all or nothing; return the rows."""
    loaded = 0
    with temporary_directory("tiering-adopt-part-", stores.scratch_dir) as private:
        for _ in comparison.parts():
            file = Path(private) / f"{dataset.name}.parquet"
            if comparison.write_wanted(file, is_replacing=is_replacing):
                done = load_file(stores, file, dataset.name, on_conflict="replace")
                loaded += done.inserted + done.replaced
    return loaded
