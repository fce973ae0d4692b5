"""Read the MongoDB documents from a Parquet file on S3, in order to write a new version of the file.

Only the raw BSON is read. The typed columns are rebuilt according to the current policy.
"""

from __future__ import annotations

from collections.abc import Iterator, Set

import numpy as np
import pyarrow as pa

from tiering.lifecycle.lake.contents import as_raw_batch
from tiering.lifecycle.lake.rewrite import open_rewrite
from tiering.lifecycle.move_context import MoveContext, require_equal_fingerprints
from tiering.stores.arrow.buffers import boolean_array
from tiering.stores.bson.batches import RawBatch, document_keys, hash_batches
from tiering.stores.bson.columns import RAW_COLUMN, document_columns
from tiering.stores.ledger.records import UnitRecord


def read_kept_documents(context: MoveContext, old_copy: UnitRecord, removed_ids: Set[bytes]) -> Iterator[RawBatch]:
    """Yield the documents of a Parquet file, except those in `removed_ids`.

    At the end, raise FingerprintMismatch if the checksum shows that any other document is missing.
    """

    def select(batch: pa.RecordBatch, _: int) -> pa.BooleanArray:
        keys = document_keys(as_raw_batch(batch[RAW_COLUMN]))
        removed_keys = removed_ids & set(keys)
        return boolean_array(np.array([key in removed_keys for key in keys]))

    columns = tuple(column for column in document_columns(context.dataset) if column.name == RAW_COLUMN)
    kept_fingerprint = hash_batches([])
    with open_rewrite(context, old_copy, columns) as rewrite:
        for batch in rewrite.without_rows(select):
            documents = as_raw_batch(batch[RAW_COLUMN])
            kept_fingerprint += hash_batches([documents])
            yield documents
    require_equal_fingerprints(f"{context.unit} (remaining documents)", rewrite.expected, kept_fingerprint)
