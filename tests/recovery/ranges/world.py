"""A model of what each operation on one time range leaves in the databases, the ledger and the lake."""

from copy import copy
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime

from tiering.model.versions import Cause, Place, Version

BEGIN = datetime(2020, 1, 1, tzinfo=UTC)
END = datetime(2020, 1, 2, tzinfo=UTC)
FIRST_ROWS = {"a": 0, "b": 0}

# The stores that can be restored on their own. With one database, the ledger's database has the hot rows too.
LAYOUTS = {
    "one database": ("database", "lake"),
    "two databases": ("hot", "ledger", "lake"),
    "documents": ("hot", "warm", "ledger", "lake"),
}
OPERATIONS = (
    *(("write", "b"), ("write", "c"), ("remove", "b"), ("remove", "c"), ("reopen", "b")),
    *(("warm", ""), ("cold", ""), ("undo", ""), ("untier", ""), ("sweep", "")),
    *(("delete", "a"), ("delete", "b"), ("undelete", ""), ("update", "b"), ("erase", "a"), ("erase", "b")),
)


@dataclass(frozen=True)
class Move:
    """A move as the ledger has it. `before` is the version whose copy it replaced."""

    move_id: int
    cause: Cause
    before: Version | None
    keys: tuple = ()


@dataclass
class Store:
    """Attributes:
    rows: The hot rows, the warm rows, or nothing.
    saved: What each move kept here for an undo, by move ID. For the lake, the rows of each file, by key.
    corrections: The rows that each delete or update kept for an undo.
    """

    mark: int = 0
    rows: dict = field(default_factory=dict)
    saved: dict = field(default_factory=dict)
    corrections: dict = field(default_factory=dict)
    versions: tuple = ()
    moves: tuple = ()
    trash: frozenset = frozenset()


def without(rows, keys):
    return {key: value for key, value in rows.items() if key not in keys}


def checksum_of(rows):
    return f"model/{sorted(rows.items())}"


class World:
    """The stores. An operation changes a copy of them, and returns False if the product would refuse it or do nothing.

    No dictionary is changed in place, so that the copies can share them.
    """

    def __init__(self, layout):
        self.layout = layout
        self.is_table = layout != "documents"
        self.hot = Store(rows=FIRST_ROWS)
        self.warm = Store()
        self.ledger = Store()
        self.lake = Store()
        self.last_id = 0
        self.erased = frozenset()
        self.last_delete = None

    def after(self, operation, key, value):
        world = copy(self)
        for name in ("hot", "warm", "ledger", "lake"):
            setattr(world, name, copy(getattr(self, name)))
        return world if getattr(world, f"_{operation}")(key, value) is not False else None

    @property
    def head(self):
        return self.ledger.versions[-1] if self.ledger.versions else None

    @property
    def place(self):
        return self.head.place if self.head else Place.HOT

    @property
    def moved_rows(self):
        if self.place is Place.COLD:
            return self.lake.saved[self.head.key]
        return self.warm.rows if self.place is Place.WARM else {}

    def _advance(self):
        for store in (self.hot, self.warm, self.ledger, self.lake):
            store.mark += 1
        self.hot.versions = self.warm.versions = self.lake.versions = self.ledger.versions

    def _commit(self, cause, place, rows, key="", **attributes):
        self._advance()
        number = len(self.ledger.versions) + 1
        if place is Place.COLD and not key:
            key = f"file {number}"
            self.lake.saved = self.lake.saved | {key: rows}
        elif place is Place.WARM:
            self.warm.rows = rows
        if attributes.pop("gives_back", False) and (self.layout != "one database" or cause is Cause.UNDO_DELETE):
            attributes["hot_mark"] = self.ledger.mark + (cause is Cause.UNDO_DELETE)
        if self.place is Place.COLD and key != self.head.key:
            self.ledger.trash |= {self.head.key}
        parent = self.head.token if self.head else ""
        version = Version(f"v{number}", parent, "events", BEGIN, END, cause, place, key, **attributes)
        version = replace(version, row_count=len(rows), checksum=checksum_of(rows) if place is Place.COLD else "")
        self.ledger.versions += (replace(version, mark_number=self.ledger.mark, number=number),)
        self._advance()

    def _move(self, cause, place, rows, keys=(), **attributes):
        """Commit a move, and keep the warm rows that it replaces."""
        self.last_id += 1
        move_id = self.last_id
        if self.place is Place.WARM and (self.is_table or place is Place.COLD):
            self.warm.saved = self.warm.saved | {move_id: self.warm.rows}
            self.warm.rows = {}
        elif self.place is Place.WARM and cause is not Cause.UNTIER:  # documents change in place
            replaced = {key: value for key, value in self.warm.rows.items() if rows.get(key) != value}
            if replaced and cause is not Cause.DELETE:
                self.warm.saved = self.warm.saved | {move_id: replaced}
            self.warm.rows = rows
        self.ledger.moves += (Move(move_id, cause, self.head, tuple(keys)),)
        self.ledger.trash |= {move_id}
        if not rows and cause is not Cause.UNTIER:
            place = Place.EMPTY
        self._commit(cause, place, rows, move_id=move_id, **attributes)
        return move_id

    def _write(self, key, value):
        if key in self.erased or (key == "c" and key in self.hot.rows):
            return False
        self.hot.rows = self.hot.rows | {key: value}
        return True

    def _remove(self, key, value):
        if key not in self.hot.rows or key in self.moved_rows:
            return False
        self.hot.rows = without(self.hot.rows, {key})
        return True

    def _reopen(self, key, value):
        rows = self.moved_rows
        if key not in rows or self.hot.rows:
            return False
        self.hot.rows = {key: value}
        move_id = self._move(Cause.REOPEN, self.place, without(rows, {key}), [key], gives_back=True)
        self.warm.corrections = self.warm.corrections | {move_id: {key: rows[key]}}
        return True

    def _take_hot_rows(self, place):
        old_rows = self.moved_rows
        late_rows = self.hot.rows
        cause = Cause.MOVE
        if self.place.has_rows:
            place = self.place
            cause = Cause.MERGE if old_rows.keys() & late_rows.keys() else Cause.APPEND
        move_id = self._move(cause, place, old_rows | late_rows)
        self.hot.rows = {}
        if self.layout != "one database" or cause is not Cause.MOVE:  # otherwise the table itself becomes warm
            self.hot.saved = self.hot.saved | {move_id: late_rows}

    def _warm(self, key, value):
        if not self.hot.rows:
            return False
        return self._take_hot_rows(Place.WARM)

    def _cold(self, key, value):
        if self.place is Place.COLD or not (self.hot.rows or self.place is Place.WARM):
            return False
        if self.hot.rows:
            self._take_hot_rows(Place.WARM)
        return self._move(Cause.STORE, Place.COLD, self.warm.rows)

    def _correct(self, cause, key, rows):
        old_row = {key: self.moved_rows[key]}
        move_id = self._move(cause, self.place, rows, [key])
        self.hot.corrections = self.hot.corrections | {move_id: old_row | without(rows, rows.keys() - {key})}
        return move_id

    def _delete(self, key, value):
        if key not in self.moved_rows or key in self.hot.rows:
            return False
        self.last_delete = self._correct(Cause.DELETE, key, without(self.moved_rows, {key}))
        return True

    def _update(self, key, value):
        if key not in self.moved_rows or key in self.hot.rows or not self.is_table:
            return False
        return self._correct(Cause.UPDATE, key, self.moved_rows | {key: value})

    def _undelete(self, key, value):
        rows = self.hot.corrections.get(self.last_delete)
        if not rows or rows.keys() & {*self.hot.rows, *self.moved_rows}:
            return False
        self.hot.rows = self.hot.rows | rows
        place = self.place if self.place.has_rows else Place.HOT
        self._commit(
            Cause.UNDO_DELETE, place, self.moved_rows, self.head.key, move_id=self.last_delete, gives_back=True
        )
        self.last_delete = None
        return True

    def _erase(self, key, value):
        rows = self.moved_rows
        if key not in rows and key not in self.hot.rows:
            return False
        if key in rows:
            other_rows = without(rows, {key})
            self._commit(Cause.ERASE, self.place if other_rows else Place.EMPTY, other_rows)
        else:
            self._advance()
        self.erased |= {key}
        self.last_delete = None
        self.lake.saved = {name: rows for name, rows in self.lake.saved.items() if key not in rows}
        for store in (self.hot, self.warm):
            store.rows = without(store.rows, {key})
            store.saved = {move_id: without(rows, {key}) for move_id, rows in store.saved.items()}
            store.corrections = {move_id: without(rows, {key}) for move_id, rows in store.corrections.items()}
        return True

    def _untier(self, key, value):
        if not self.place.has_rows:
            return False
        self.hot.rows = self.moved_rows | self.hot.rows
        self._move(Cause.UNTIER, Place.HOT, {}, gives_back=True)
        return True

    def _undo(self, key, value):
        move = self.ledger.moves[-1] if self.ledger.moves and self.place.has_rows else None
        if move is None or move.cause not in (Cause.MOVE, Cause.APPEND, Cause.MERGE, Cause.STORE):
            return False
        move_id = move.move_id
        late_rows = self.hot.saved.get(move_id)
        if late_rows is None and move.cause is not Cause.STORE:
            return False
        place = Place.HOT if move.cause is Cause.MOVE else move.before.place
        rows = {}
        if place is Place.COLD:
            rows = self.lake.saved.get(move.before.key)
        elif place is Place.WARM and (self.is_table or move.cause is Cause.STORE):
            rows = self.warm.saved.get(move_id)
        elif place is Place.WARM:
            rows = without(self.warm.rows, late_rows) | self.warm.saved.get(move_id, {})
        if rows is None or (place.has_rows and not rows):
            return False

        self.hot.rows = (late_rows or {}) | self.hot.rows
        if self.is_table:
            self.warm.rows = {}
            self.warm.saved = without(self.warm.saved, {move_id})
        self.ledger.moves = self.ledger.moves[:-1]
        returned_ids = () if late_rows is None else (move_id,)
        key = move.before.key if place is Place.COLD else ""
        attributes = {
            "undone_move_ids": (move_id,),
            "returned_move_ids": returned_ids,
            "gives_back": bool(returned_ids),
        }
        self._commit(Cause.UNDO, place, rows, key, **attributes)
        return True

    def _sweep(self, key, value):
        files = {name: rows for name, rows in self.lake.saved.items() if self.head and name == self.head.key}
        stores = (self.hot, self.warm)
        if files == self.lake.saved and not any(store.saved or store.corrections for store in stores):
            return False
        self._advance()
        self.lake.saved = files
        for store in stores:
            store.saved = {}
            store.corrections = {}
        if self.place is not Place.WARM:
            self.warm.rows = {}
        return True
