"""Write a query result to a Parquet or CSV file that `tiering load` and other programs can read.

Text that a spreadsheet would treat as a formula is not escaped; see docs/decisions/0024-csv-formulas-not-escaped.md.
"""

from __future__ import annotations

import os
from pathlib import Path

import pyarrow as pa
from pyarrow import csv, parquet

from tiering.errors import BadArgument, PermanentError


def write(result: pa.Table, path: Path) -> None:
    """Write all rows to a file that only its owner can read. An existing file is replaced atomically.

    Raises:
        BadArgument: the format does not support a column's type.
        PermanentError: the file cannot be written.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            if path.suffix.lower() in (".parquet", ".pq"):
                parquet.write_table(result, file, compression="zstd")
            else:
                csv.write_csv(result, file)  # quotes strings, which distinguishes an empty string from NULL
        os.replace(temporary, path)
    except pa.ArrowException as exc:
        hint = "Cast the column in the SELECT (`::VARCHAR`), or write to a .parquet file."
        raise BadArgument("write", str(path), f"the format does not support a column's type: {exc}", hint) from exc
    except OSError as exc:
        raise PermanentError("write", str(path), exc.strerror or "failed", "Choose another path.") from exc
    finally:
        temporary.unlink(missing_ok=True)
