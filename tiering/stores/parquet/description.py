"""Read and write the description inside each Parquet file, from which Tiering can rebuild its record of the file.

The description is JSON in the Parquet footer, under the key `tiering.unit`. A compacted file has none, and nor has
a file that was extracted from one.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import IO

import pyarrow as pa

from tiering.errors import CorruptCopy
from tiering.model import Unit
from tiering.stores.arrow.pages import open_parquet
from tiering.stores.hints import DAMAGED_FILE_HINT

KEY = "tiering.unit"


@dataclass(frozen=True, slots=True)
class LakeFileDescription:
    """The metadata in a Parquet file's footer: the file's time range, the move that wrote it, and its columns.

    Each column is given as (field ID, name, PostgreSQL type).
    """

    unit: Unit
    move_id: int
    columns: tuple[tuple[int, str, str], ...]
    installation_id: str = ""
    """The ID of the installation that wrote the file. Empty if it is not known."""

    @property
    def footer(self) -> Mapping[str, str]:
        """The key-value metadata to store in the file."""
        unit = self.unit
        bounds = {"begin": unit.begin.isoformat(), "end": unit.end.isoformat()}
        origin = {"generation": unit.generation, "move_id": self.move_id, "installation_id": self.installation_id}
        return {KEY: json.dumps({"dataset": unit.dataset, **bounds, **origin, "columns": self.columns})}


def read_footer(file: IO[bytes]) -> tuple[LakeFileDescription | None, int]:
    """Read Tiering's description (or None) and the row count from a Parquet file's footer, and rewind the file.

    Raises:
        CorruptCopy: the file is not Parquet, or its description is malformed.
    """
    try:
        with open_parquet(file) as parquet:
            text = (parquet.metadata.metadata or {}).get(KEY.encode())
            row_count = parquet.metadata.num_rows
        file.seek(0)
        if text is None:
            return None, row_count
        fields = json.loads(text)
        bounds = datetime.fromisoformat(fields["begin"]), datetime.fromisoformat(fields["end"])
        unit = Unit(str(fields["dataset"]), *bounds, int(fields["generation"]))
        columns = tuple((int(number), str(name), str(pg_type)) for number, name, pg_type in fields["columns"])
        return LakeFileDescription(
            unit, int(fields["move_id"]), columns, str(fields.get("installation_id", ""))
        ), row_count
    except (pa.ArrowException, OSError, ValueError, TypeError, KeyError) as exc:
        raise CorruptCopy("read the description of", "a lake file", str(exc), DAMAGED_FILE_HINT) from exc
