"""Parse the entries of MongoDB's oplog and their positions, while keeping each entry as raw BSON."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from tiering.errors import CorruptCopy
from tiering.stores.bson import edit
from tiering.stores.bson.batches import RawBatch, locate_values
from tiering.stores.bson.edit import Element, Fields
from tiering.stores.mongo.server.position import OplogPosition

_DAMAGED_OPLOG_HINT = (
    "The archived oplog is probably damaged. To check the newest backup, run `tiering backups verify --store mongodb`."
)

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class OplogEntry:
    """One parsed entry of MongoDB's oplog.

    Attributes:
        position: The entry's timestamp, from the field `ts`.
        wall: When the entry was written, by the server's clock.
        kind: The operation: `i` (insert), `u` (update), `d` (delete), `c` (command) or `n` (no-op).
        namespace: The database and collection, or `<database>.$cmd` for a command.
        change: The parsed field `o`, which holds the document, update or command.
        document: The field `o` as raw BSON.
        target: The parsed field `o2`, which identifies the updated document.
        uuid: The collection's UUID, or empty if the entry has none.
        transaction: The session ID and transaction number, or empty outside a transaction.
        continues: Whether the entry continues an earlier entry of the same transaction.
    """

    position: OplogPosition
    wall: datetime | None
    kind: str
    namespace: str
    change: Fields
    document: bytes = b""
    target: Fields = field(default_factory=dict)
    uuid: bytes = b""
    transaction: bytes = b""
    continues: bool = False

    @property
    def database(self) -> str:
        """The part of the namespace before the first dot."""
        return self.namespace.partition(".")[0]

    @property
    def document_id(self) -> Element:
        """The `_id` of the affected document; CorruptCopy if the entry has none."""
        identity = self.target.get(b"_id") or self.change.get(b"_id")
        if identity is None:
            raise CorruptCopy(
                "read oplog",
                str(self.position),
                f"the {self.kind} entry for {self.namespace} has no _id field",
                _DAMAGED_OPLOG_HINT,
            )
        return identity


def entry_positions(batch: RawBatch) -> list[OplogPosition]:
    """Return the timestamp of each raw oplog entry in a batch. Raise CorruptCopy if an entry has no `ts` field."""
    cells = locate_values(batch, ["ts"])
    if len(batch) and not (cells.kinds[0] == edit.TIMESTAMP).all():
        raise CorruptCopy(
            "read oplog",
            f"{len(batch)} entries",
            "an oplog entry has no ts (timestamp) field",
            _DAMAGED_OPLOG_HINT,
        )
    starts = cells.starts[0].tolist()
    return [_parse_position(bytes(batch.data[start : start + 8])) for start in starts]


def parse_entry(raw: bytes) -> OplogEntry:
    """Parse an oplog entry from raw BSON. Raise CorruptCopy if the document is not an oplog entry."""
    fields = edit.split_fields(raw)
    if b"ts" not in fields or fields[b"ts"][0] != edit.TIMESTAMP or b"op" not in fields:
        raise CorruptCopy(
            "read oplog",
            f"{len(raw)} bytes",
            "the document is not an oplog entry, because it lacks a valid `ts` or `op` field",
            _DAMAGED_OPLOG_HINT,
        )
    return _build_entry(fields, _parse_position(fields[b"ts"][1:]), wall_time(fields), _transaction_id(fields))


def is_command(raw: bytes, name: bytes) -> bool:
    """Return whether a raw oplog entry is the command `name`. Entries that do not contain the name are not parsed."""
    return name + b"\0" in raw and (entry := parse_entry(raw)).kind == "c" and name in entry.change


def nested_operations(outer: OplogEntry, operations: Element) -> Iterator[OplogEntry]:
    """Yield the operations of an `applyOps`, each with the outer entry's position and time."""
    for operation in edit.split_array(operations):
        yield _build_entry(edit.split_fields(operation[1:]), outer.position, outer.wall, b"")


def wall_time(fields: Fields) -> datetime | None:
    """Return an entry's wall-clock time."""
    wall = fields.get(b"wall")
    if wall is None or wall[0] != edit.DATE:
        return None
    return _EPOCH + timedelta(milliseconds=int.from_bytes(wall[1:], "little", signed=True))


def raw_wall_time(raw: bytes) -> datetime | None:
    """Return a raw entry's wall-clock time."""
    return wall_time(edit.split_fields(raw))


def merge_entries(batches: Iterable[bytes]) -> list[tuple[OplogPosition, bytes]]:
    """Merge overlapping batches of oplog entries into one list in timestamp order, without duplicates.

    Entries with the same timestamp keep their stored order.
    """
    by_position: dict[OplogPosition, list[bytes]] = {}
    for data in batches:
        in_batch: dict[OplogPosition, list[bytes]] = {}
        batch = RawBatch.from_bytes(data)
        for position, raw in zip(entry_positions(batch), batch.documents(), strict=True):
            in_batch.setdefault(position, []).append(raw)
        # Entries with the same position belong to one transaction and were stored together.
        for position, raws in in_batch.items():
            by_position.setdefault(position, raws)
    return [(position, raw) for position in sorted(by_position) for raw in by_position[position]]


def affected_documents(entries: Iterable[bytes]) -> set[tuple[str, Element]]:
    """Return the namespace and `_id` of every document that these raw oplog entries insert, update or delete."""
    documents: set[tuple[str, Element]] = set()
    for raw in entries:
        outer = parse_entry(raw)
        parts = nested_operations(outer, outer.change[b"applyOps"]) if b"applyOps" in outer.change else [outer]
        documents |= {
            (operation.namespace, operation.document_id) for operation in parts if operation.kind in ("i", "u", "d")
        }
    return documents


def join_entries(entries: Sequence[tuple[OplogPosition, bytes]]) -> bytes:
    """Concatenate raw oplog entries into the byte string in which they are archived."""
    return b"".join(raw for _, raw in entries)


def _build_entry(fields: Fields, position: OplogPosition, wall: datetime | None, transaction: bytes) -> OplogEntry:
    change = fields.get(b"o", b"")
    target = fields.get(b"o2", b"")
    previous = fields.get(b"prevOpTime", b"")
    continues = bool(
        previous[:1] == bytes([edit.DOCUMENT]) and any(edit.split_fields(previous[1:]).get(b"ts", b"\0")[1:])
    )
    return OplogEntry(
        position,
        wall,
        edit.decode_string(fields[b"op"]) if b"op" in fields else "",
        edit.decode_string(fields[b"ns"]) if b"ns" in fields else "",
        edit.split_fields(change[1:]) if change[:1] == bytes([edit.DOCUMENT]) else {},
        change[1:],
        edit.split_fields(target[1:]) if target[:1] == bytes([edit.DOCUMENT]) else {},
        fields.get(b"ui", b""),
        transaction,
        continues,
    )


def _transaction_id(fields: Fields) -> bytes:
    # A large insertMany is logged in pieces that look like a transaction's but are applied separately.
    # Source: mongodb/mongo, src/mongo/db/repl/oplog_entry.idl, kApplyOpsAppliedSeparately.
    stands_alone = fields.get(b"multiOpType", b"")[1:5] == b"\1\0\0\0"
    if stands_alone or b"lsid" not in fields or b"txnNumber" not in fields:
        return b""
    # Only the session's id: MongoDB adds the user digest to some entries but not to others.
    return edit.split_fields(fields[b"lsid"][1:]).get(b"id", b"") + fields[b"txnNumber"]


def _parse_position(value: bytes) -> OplogPosition:
    return OplogPosition(int.from_bytes(value[4:8], "little"), int.from_bytes(value[:4], "little"))
