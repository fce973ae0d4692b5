"""The plain table: what the application and the operator did, and which answers that allows after a restore."""

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class Plain:
    """Attributes:
    rows: The value of each key.
    unmoved: The keys that were written or brought back since the operator last moved the rows.
    deleted: The rows of the last `tiering delete`, for its undo.
    """

    rows: dict
    unmoved: frozenset
    erased: frozenset = frozenset()
    deleted: dict | None = None

    def after(self, operation, key, value):
        rows = self.rows
        without_key = {other: rows[other] for other in rows if other != key}
        if operation in ("write", "reopen"):
            return replace(self, rows=rows | {key: value}, unmoved=self.unmoved | {key})
        if operation == "remove":
            return replace(self, rows=without_key)
        if operation == "delete":
            return replace(self, rows=without_key, deleted={key: rows[key]})
        if operation == "undelete":
            return replace(self, rows=self.deleted | rows, unmoved=self.unmoved | set(self.deleted), deleted=None)
        if operation == "update":
            return replace(self, rows=rows | {key: value})
        if operation == "erase":
            return replace(self, rows=without_key, erased=self.erased | {key}, deleted=None)
        if operation in ("warm", "cold"):
            return replace(self, unmoved=frozenset())
        if operation in ("undo", "untier"):
            return replace(self, unmoved=frozenset(rows))
        return self


def is_allowed(answer, states, restored, databases):
    """Whether `answer` is right after the stores `restored` went back from the last of `states` to the first."""
    now = states[-1]
    earlier = {key: value for key, value in states[0].rows.items() if key not in now.erased}
    if databases <= restored:
        return answer == earlier
    if restored & databases <= {"ledger"}:  # the application's database was not touched
        return answer == now.rows
    # The databases are at two points in time, so a row may be at any time between, unless it is the same at both.
    for key in {*answer, *earlier, *now.rows}:
        is_unchanged = earlier.get(key) == now.rows.get(key)
        if answer.get(key) not in [state.rows.get(key) for state in (states[-1:] if is_unchanged else states)]:
            return False
    return True


def is_allowed_from_bucket(answer, now):
    """Whether `answer` is right if only the bucket is left. Rows that had not been moved may be lost or outdated."""
    has_moved_rows = all(answer.get(key) == now.rows[key] for key in now.rows.keys() - now.unmoved)
    return has_moved_rows and answer.keys() <= now.rows.keys()
