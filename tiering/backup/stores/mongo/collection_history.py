"""Follow collections by UUID through the oplog entries that create, rename and drop them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tiering.backup.stores.mongo.replayable import command_name, operations_of
from tiering.stores.bson.edit import decode_string
from tiering.stores.mongo.server.connection import UNSAVED_DATABASES
from tiering.stores.mongo.server.entries import parse_entry
from tiering.stores.mongo.server.position import OplogPosition

_COMMAND_FIELDS = (b"\x02create\0", b"\x02drop\0", b"\x02renameCollection\0")
_UUID_BYTES = 16


@dataclass(frozen=True, slots=True)
class NameChange:
    """The creation, rename or drop of a collection. `before` is empty for a creation, and `after` for a drop."""

    position: OplogPosition
    uuid: str
    before: str
    after: str


def parse_name_changes(raw: bytes) -> Iterator[NameChange]:
    """Yield the collection creations, renames and drops in a raw oplog entry.

    For `dropDatabase`, MongoDB logs a drop of each collection.
    """
    if not any(field in raw for field in _COMMAND_FIELDS):
        return
    for entry in operations_of(parse_entry(raw)):
        if entry.kind != "c" or entry.database in UNSAVED_DATABASES:
            continue
        uuid = entry.uuid[-_UUID_BYTES:].hex()
        command = entry.change
        match command_name(entry):
            case "create":
                yield NameChange(entry.position, uuid, "", f"{entry.database}.{decode_string(command[b'create'])}")
            case "drop":
                yield NameChange(entry.position, uuid, f"{entry.database}.{decode_string(command[b'drop'])}", "")
            case "renameCollection":
                target = decode_string(command[b"to"])
                if len(replaced := command.get(b"dropTarget", b"")) > _UUID_BYTES:
                    yield NameChange(entry.position, replaced[-_UUID_BYTES:].hex(), target, "")
                yield NameChange(entry.position, uuid, decode_string(command[b"renameCollection"]), target)


class CollectionHistory:
    """A summary of which MongoDB collections were created, renamed or dropped in a range of the oplog.

    Attributes:
        first_names: Maps each collection's UUID to its name at the start of the range, or to "" if it was created
            later.
        transient: The UUIDs of the collections that were created or dropped in the range. These need not be dumped,
            because replaying the oplog gives their final state.
    """

    def __init__(self, changes: Iterable[NameChange]) -> None:
        self.first_names: dict[str, str] = {}
        self.transient: set[str] = set()
        self.renames: list[NameChange] = []
        for change in changes:
            self.first_names.setdefault(change.uuid, change.before)
            if change.before and change.after:
                self.renames.append(change)
            else:
                self.transient.add(change.uuid)

    def renamed_after(self, position: OplogPosition) -> set[str]:
        """Return the UUIDs of the collections that were renamed after an oplog position, and so need a dump."""
        return {rename.uuid for rename in self.renames if rename.position > position} - self.transient
