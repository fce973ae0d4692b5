"""Hold batches of raw BSON documents, extract their `_id` values and compute their checksums.

The Numba-compiled functions are imported only when needed, because importing Numba takes 0.3 seconds.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np

from tiering.errors import CorruptCopy
from tiering.model import ColumnPrint, Fingerprint
from tiering.model.text import plural
from tiering.stores.bson.edit import join_fields
from tiering.stores.bson.keys import RESPELLED_TYPES, id_key
from tiering.stores.hints import DAMAGED_DATA_HINT

Array = np.ndarray[Any, np.dtype[Any]]
DIGEST_BYTES = 16


def _byte_view(data: bytes | memoryview) -> Array:
    """Wrap bytes in a read-only NumPy array without copying them.

    The array is always read-only, so that Numba compiles only one version of each function that receives it.
    """
    view = np.frombuffer(data, np.uint8) if len(data) else np.empty(0, np.uint8)
    view.flags.writeable = False
    return view


@dataclass(frozen=True, slots=True, eq=False)
class RawBatch:
    """Concatenated documents: document `i` is `data[offsets[i]:offsets[i + 1]]`. Slices share the bytes."""

    data: bytes | memoryview
    offsets: Array

    def __len__(self) -> int:
        return int(self.offsets.size) - 1

    @property
    def size_bytes(self) -> int:
        """Total size of the documents."""
        return int(self.offsets[-1] - self.offsets[0])

    @property
    def bytes_view(self) -> Array:
        """The bytes as an array, without a copy."""
        return _byte_view(self.data)

    def document(self, index: int) -> bytes:
        """Return a copy of one document."""
        return bytes(self.data[int(self.offsets[index]) : int(self.offsets[index + 1])])

    def documents(self) -> list[bytes]:
        """Return a copy of every document."""
        ends = self.offsets.tolist()
        return [bytes(self.data[a:b]) for a, b in pairwise(ends)]

    def part(self, begin: int, end: int) -> RawBatch:
        """Return documents `[begin, end)` without copying them."""
        return RawBatch(self.data, self.offsets[begin : end + 1])

    def parts(self, documents_max: int, bytes_max: int) -> Iterator[RawBatch]:
        """Split the batch into slices of limited count and size; a single document may exceed `bytes_max`."""
        begin = 0
        while begin < len(self):
            by_bytes = int(np.searchsorted(self.offsets, self.offsets[begin] + bytes_max, "right")) - 1
            end = max(begin + 1, min(begin + documents_max, by_bytes))
            yield self.part(begin, end)
            begin = end

    def take(self, indices: Sequence[int] | Array) -> RawBatch:
        """Copy the chosen documents, in the order given."""
        from tiering.stores.bson import kernels

        rows = np.asarray(indices, np.int64)
        if rows.size and (rows.min() < 0 or rows.max() >= len(self)):
            raise IndexError(f"document index out of range for a batch of {len(self)}")
        ends = np.zeros(rows.size + 1, np.int64)
        np.cumsum(self.offsets[rows + 1] - self.offsets[rows], out=ends[1:])
        out = np.empty(int(ends[-1]), np.uint8)
        kernels.gather_documents(self.bytes_view, self.offsets, rows, out, ends)
        return RawBatch(out.data, ends)

    @classmethod
    def from_bytes(cls, data: bytes | memoryview) -> RawBatch:
        """Split concatenated documents; CorruptCopy if their lengths do not add up to the data."""
        from tiering.stores.bson import kernels

        view = _byte_view(data)
        count = int(kernels.count_documents(view))
        if count < 0:
            raise CorruptCopy(
                "read documents",
                f"{len(data)} bytes",
                "the bytes are not a sequence of BSON documents",
                DAMAGED_DATA_HINT,
            )
        offsets = np.zeros(count + 1, np.int64)
        kernels.split_documents(view, offsets)
        return cls(data, offsets)

    @classmethod
    def from_documents(cls, documents: Sequence[bytes]) -> RawBatch:
        """Concatenate documents, such as the cells of a `_raw` column; CorruptCopy if a declared length is wrong."""
        from tiering.stores.bson import kernels

        offsets = np.zeros(len(documents) + 1, np.int64)
        np.cumsum([len(document) for document in documents], out=offsets[1:])
        batch = cls(b"".join(documents), offsets)
        if len(documents) and not kernels.check_documents(batch.bytes_view, offsets):
            raise CorruptCopy(
                "read documents",
                plural(len(documents), "document"),
                "a BSON document does not have its declared length",
                DAMAGED_DATA_HINT,
            )
        return batch


@dataclass(frozen=True, slots=True)
class ValueLocations:
    """The positions of selected field values within a batch of BSON documents.

    Each array has one row per field path and one column per document. `kinds` holds the value's BSON type, or 0 if the
    field is missing.
    """

    kinds: Array
    starts: Array
    lengths: Array

    def element(self, batch: RawBatch, path: int, row: int) -> bytes:
        """Return a copy of one value, prefixed with its type byte."""
        first = int(self.starts[path, row])
        return bytes([self.kinds[path, row]]) + bytes(batch.data[first : first + int(self.lengths[path, row])])


def locate_values(batch: RawBatch, paths: Sequence[str]) -> ValueLocations:
    """Find the position of the given fields, such as `address.city`, in each BSON document of a batch.

    Paths can lead into embedded documents, but not into arrays. If a field name occurs twice, the first occurrence is
    used.

    Raises:
        CorruptCopy: a document is malformed.
    """
    from tiering.stores.bson import kernels

    tree, names = _encode_path_tree(paths)
    shape = (len(paths), len(batch))
    cells = ValueLocations(np.empty(shape, np.uint8), np.empty(shape, np.int64), np.empty(shape, np.int64))
    if len(batch):
        malformed_row = int(
            kernels.locate_paths(batch.bytes_view, batch.offsets, tree, names, cells.kinds, cells.starts, cells.lengths)
        )
        if malformed_row >= 0:
            raise CorruptCopy(
                "read documents",
                f"document {malformed_row} of {len(batch)}",
                "a MongoDB document is damaged: the document's bytes are not BSON",
                DAMAGED_DATA_HINT,
            )
    for path in range(1, len(paths)):
        if (first := list(paths).index(paths[path])) < path:
            for rows in (cells.kinds, cells.starts, cells.lengths):
                rows[path] = rows[first]
    return cells


def _encode_path_tree(paths: Sequence[str]) -> tuple[Array, Array]:
    """Encode dotted field paths as a tree that the compiled BSON scanner can read.

    Return an array with one row per tree node, and an array with the concatenated field names.
    """
    nodes: dict[tuple[bytes, ...], int] = {(): 0}
    rows = [[-1, -1, -1, 0, 0]]
    names = bytearray()
    for field, path in enumerate(paths):
        parts = tuple(path.encode().split(b"."))
        for depth in range(1, len(parts) + 1):
            if parts[:depth] in nodes:
                continue
            parent = nodes[parts[: depth - 1]]
            node = len(rows)
            names += parts[depth - 1]
            rows.append([-1, rows[parent][0], -1, len(names) - len(parts[depth - 1]), len(names)])
            rows[parent][0] = node
            nodes[parts[:depth]] = node
        if rows[nodes[parts]][2] < 0:
            rows[nodes[parts]][2] = field
    return np.array(rows, np.int64), np.frombuffer(bytes(names) or b"\0", np.uint8)


def _locate_ids(batch: RawBatch) -> ValueLocations:
    cells = locate_values(batch, ["_id"])
    if len(batch) and not cells.kinds.all():
        raise CorruptCopy(
            "read documents", plural(len(batch), "document"), "a document has no _id field", DAMAGED_DATA_HINT
        )
    return cells


def document_ids(batch: RawBatch) -> list[bytes]:
    """Return each document's `_id` as its type byte followed by the BSON value.

    Raises:
        CorruptCopy: a document is malformed or has no `_id`.
    """
    cells = _locate_ids(batch)
    data = batch.data
    kinds = cells.kinds[0].tobytes()
    starts = cells.starts[0].tolist()
    ends = (cells.starts[0] + cells.lengths[0]).tolist()
    return [kinds[i : i + 1] + data[a:b] for i, (a, b) in enumerate(zip(starts, ends, strict=True))]


def document_keys(batch: RawBatch) -> list[bytes]:
    """Return each document's `_id`, normalized so that values that MongoDB considers equal have equal bytes.

    Use this instead of `document_ids` to compare documents across collections. See keys.py.
    """
    return [id_key(element) if element[0] in RESPELLED_TYPES else element for element in document_ids(batch)]


def documents_by_key(batch: RawBatch) -> dict[bytes, bytes]:
    """Return a dict from each document's normalized `_id` to a copy of the document."""
    return dict(zip(document_keys(batch), batch.documents(), strict=True))


def id_only_batch(keys: Sequence[bytes]) -> RawBatch:
    """Build documents that contain only these `_id`s, given in the format of `document_ids`."""
    return RawBatch.from_documents([join_fields({b"_id": key}) for key in keys])


def document_digests(batch: RawBatch) -> Array:
    """Return the 128-bit BLAKE2b digest of each document, as an (n, 16) byte array.

    The digest is this long because a document is deleted when its digest matches that of the copy.
    """
    view = memoryview(batch.data)
    ends = batch.offsets.tolist()
    hashes = [hashlib.blake2b(view[a:b], digest_size=DIGEST_BYTES).digest() for a, b in pairwise(ends)]
    return np.frombuffer(b"".join(hashes), np.uint8).reshape(len(batch), DIGEST_BYTES)


def sum_id_hashes(identities: Iterable[bytes]) -> int:
    """Return the sum of the 128-bit hashes of `_id` values, for comparing two sets of IDs regardless of order.

    Two sets are considered equal if both their sizes and their sums match.
    """
    return sum(int.from_bytes(hashlib.blake2b(i, digest_size=DIGEST_BYTES).digest(), "little") for i in identities)


def hash_batches(batches: Iterable[RawBatch]) -> Fingerprint:
    """Compute a count and a checksum of BSON documents that do not depend on the documents' order.

    The checksum is the sum of the documents' hashes. Each hash is seeded with the document's `_id`.

    Raises:
        CorruptCopy: a document is malformed or has no `_id`.
    """
    from tiering.stores.bson import kernels

    count = 0
    total = 0
    for batch in batches:
        if len(batch):
            cells = _locate_ids(batch)
            count += len(batch)
            total += int(
                kernels.hash_documents(
                    batch.bytes_view, batch.offsets, cells.kinds[0], cells.starts[0], cells.lengths[0]
                )
            )
    return Fingerprint(count, (ColumnPrint("_raw", count, total % 2**64),))
