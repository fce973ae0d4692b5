"""Record which database transactions wrote a journal's buffered rows, in the journal's file `notes`.

When the journal is replayed after a crash, these notes distinguish the journal's own writes from changes by other
programs. The file is not synced, and write errors are ignored, so that a full disk does not stop rows from reaching the
database. If a transaction's note is missing, the replay assumes that another program wrote those rows, and does not
apply the journal's later writes to them.
"""

from __future__ import annotations

import re
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Literal

from tiering.process.files import replace_file

NOTES_MAX = 4096

NoteKind = Literal["flush", "transaction", "documents", "horizon"]
"""The kinds of entry in a journal's `notes` file.

- `flush`: the ID of a transaction in which the journal's own process advances its position. It is noted before the
  commit.
- `transaction`: the same for a transaction of a replay, or for one that writes only part of a record.
- `documents`: the number of the last record whose documents are stored in MongoDB.
- `horizon`: the ID of the last `flush` transaction that the database has. It is noted before a replay.
"""


class FlushNotes:
    """Reads and appends a journal's `notes` file, which lists the transaction IDs and progress of recent flushes."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lines: deque[str] = deque(maxlen=NOTES_MAX)
        self._added_count = 0
        with suppress(OSError):
            # Requiring the newline skips a torn last note, whose number may be incomplete.
            self._lines += re.findall(r"[a-z]+ [0-9]{1,20}\n", path.read_text("latin-1"))

    def values(self, kind: NoteKind) -> list[int]:
        """List the values of one kind, oldest first."""
        return [int(line.split()[1]) for line in self._lines if line.startswith(kind)]

    def add(self, kind: NoteKind, value: int) -> None:
        """Append a note. After every NOTES_MAX notes, rewrite the file without the older ones."""
        self._lines.append(f"{kind} {value}\n")
        self._added_count += 1
        with suppress(OSError):
            if self._added_count % NOTES_MAX:
                with self._path.open("a") as file:
                    file.write(self._lines[-1])
            else:
                with replace_file(self._path, mode=0o666, syncs=False) as new_file:
                    new_file.write("".join(self._lines).encode())

    def clear(self) -> None:
        """Delete the notes, once every record is flushed."""
        self._lines.clear()
        self._path.unlink(missing_ok=True)
