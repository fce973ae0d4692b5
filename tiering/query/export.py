"""Write an answer into a file, as `tiering load` and other programs read it: Parquet with its types, or CSV.

Does not: change a text so that a spreadsheet does not take it for a formula (docs/decisions/0024-formulas-stay.md).
"""

from __future__ import annotations

import os
from pathlib import Path

import pyarrow as pa
from pyarrow import csv, parquet

from tiering.errors import BadArgument, PermanentError


def write(answer: pa.Table, path: Path) -> None:
    """Write all rows; a file of that name is replaced whole, and only its owner reads it.

    Raises:
        BadArgument: such a file has no form for a column's type.
        PermanentError: the file cannot be written there.
    """
    beside = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        with open(os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            if path.suffix.lower() in (".parquet", ".pq"):
                parquet.write_table(answer, file, compression="zstd")
            else:
                csv.write_csv(answer, file)  # texts in quotes, so that an empty one is not taken for none
        os.replace(beside, path)
    except pa.ArrowException as exc:
        hint = "Cast it in the SELECT (`::VARCHAR`), or name a file that ends in .parquet."
        raise BadArgument("write", str(path), f"such a file has no form for a column: {exc}", hint) from exc
    except OSError as exc:
        raise PermanentError("write", str(path), exc.strerror or "failed", "Choose another path.") from exc
    finally:
        beside.unlink(missing_ok=True)
