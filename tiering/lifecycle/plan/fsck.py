"""Define the problems that the consistency check `tiering fsck` can report, and the advice for fixing each."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from itertools import accumulate

READERS_MAX = 16
"""The maximum number of Parquet files that are verified at once. Each takes three threads, and briefly a connection."""
READER_MEMORY_BYTES = 512 << 20
"""How much memory the machine must have for each Parquet file that is verified in parallel. Much less is actually
used.
"""


class FindingCode(StrEnum):
    """The kinds of problem that the consistency check `tiering fsck` reports."""

    MISSING_TABLE = "missing_table"
    UNKNOWN_PARTITION = "unknown_partition"
    TWO_COPIES = "two_copies"
    OVERLAP = "overlap"
    MISSING_OBJECT = "missing_object"
    WRONG_SIZE = "wrong_size"
    WRONG_HASH = "wrong_hash"
    WRONG_ROWS = "wrong_rows"
    WRONG_FINGERPRINT = "wrong_fingerprint"
    NOT_IN_LAKE = "not_in_lake"
    NOT_IN_LEDGER = "not_in_ledger"
    LAKE_DIFFERS = "lake_differs"
    SCHEMA_DRIFT = "schema_drift"
    STALE_MOVE = "stale_move"
    OVERDUE_TRASH = "overdue_trash"
    MISSING_TRASH = "missing_trash"
    ORPHAN_OBJECT = "orphan_object"
    LEFT_IN_STAGE = "left_in_stage"
    BROKEN_CHAIN = "broken_chain"
    RESTORED_CHAIN = "restored_chain"
    DIVERGED = "diverged"
    UNKNOWN_OBJECT = "unknown_object"
    UNKNOWN_DOCUMENTS = "unknown_documents"
    UNKNOWN_TRASH = "unknown_trash"
    MISSING_METADATA = "missing_metadata"
    REUSED_KEY = "reused_key"
    UNCHECKED_INDEX = "unchecked_index"
    OUTDATED_KEYS = "outdated_keys"
    MISSING_KEYS = "missing_keys"
    EDITED_DEFINITION = "edited_definition"
    UNKNOWN_DATASET = "unknown_dataset"
    STUBS_DIFFER = "stubs_differ"
    MISSING_ORIGINAL = "missing_original"
    UNREADABLE = "unreadable"


NOTE_CODES = frozenset(
    {
        FindingCode.ORPHAN_OBJECT,
        FindingCode.LEFT_IN_STAGE,
        FindingCode.RESTORED_CHAIN,
        FindingCode.UNKNOWN_TRASH,
        FindingCode.UNCHECKED_INDEX,
        FindingCode.OUTDATED_KEYS,
    }
)
"""The findings of `tiering fsck` that are only informational, such as harmless leftovers of a crash or a restore."""

_SCRUB_REMEDY = (
    "Run `tiering scrub --object LOCATION`, which restores the object from a bucket version, a mirror or the "
    "backup repository."
)

FSCK_REMEDIES: dict[FindingCode, str] = {
    FindingCode.MISSING_TABLE: "Restore the table from a backup under this name, then run `tiering fsck` again.",
    FindingCode.UNKNOWN_PARTITION: (
        "The rows of this partition are visible, but will never be moved. If the partition was attached "
        "manually, detach it. Queries then no longer return its rows, so export the rows that you need, and "
        "load them with `tiering load FILE --dataset DATASET`."
    ),
    FindingCode.TWO_COPIES: "To take the hot copy out of use, run `tiering run hot-to-warm` again.",
    FindingCode.OVERLAP: "Run `tiering reconcile`, then `tiering run merge`. Until then, rows may be counted twice.",
    FindingCode.MISSING_OBJECT: (
        "Run `tiering reconcile`. That command restores the object from a bucket version, a mirror or the "
        "backup repository, or goes back to an older copy of the time range."
    ),
    FindingCode.WRONG_SIZE: _SCRUB_REMEDY,
    FindingCode.WRONG_HASH: _SCRUB_REMEDY,
    FindingCode.WRONG_ROWS: (
        "After a restore, run `tiering reconcile`. Otherwise find out who changed the copy. Within the undo "
        "window, `tiering undo` brings back the rows as they were before the move."
    ),
    FindingCode.WRONG_FINGERPRINT: "Restore the object from a bucket version; its key contains the expected hash.",
    FindingCode.NOT_IN_LAKE: "Other engines cannot see this file. Add it to the Iceberg table again.",
    FindingCode.NOT_IN_LEDGER: (
        "Other query engines read a file that Tiering no longer uses. Remove the file from the Iceberg table."
    ),
    FindingCode.LAKE_DIFFERS: (
        "Iceberg and the ledger disagree on this file's size or row count. Check which is correct."
    ),
    FindingCode.SCHEMA_DRIFT: (
        "Run `tiering install`. If a column's type has changed incompatibly, see docs/reference/changes.md#migrations."
    ),
    FindingCode.STALE_MOVE: (
        "To resume the move, run the same kind of move again. If it does not resume, `tiering explain` shows why."
    ),
    FindingCode.OVERDUE_TRASH: "Run `tiering sweep`.",
    FindingCode.MISSING_TRASH: "No data is lost, but the move cannot be undone: the superseded copy was dropped early.",
    FindingCode.ORPHAN_OBJECT: (
        "No action is needed. The cleanup (`tiering sweep`) deletes the object after the grace period."
    ),
    FindingCode.LEFT_IN_STAGE: "No action is needed. The cleanup (`tiering sweep`) drops the table.",
    FindingCode.BROKEN_CHAIN: "The audit trail was changed, bypassing its triggers. Compare it with an earlier backup.",
    FindingCode.RESTORED_CHAIN: (
        "No action is needed if that restore took place. Otherwise compare the audit trail with an earlier backup."
    ),
    FindingCode.DIVERGED: "Run `tiering reconcile`. Until then, moves and the cleanup refuse to run.",
    FindingCode.UNKNOWN_OBJECT: (
        "Run `tiering reconcile`. After a restore, this object may be the only copy of a time range."
    ),
    FindingCode.UNKNOWN_DOCUMENTS: (
        "Run `tiering reconcile` to add these documents to Tiering's records again. Until then, no query sees them."
    ),
    FindingCode.UNKNOWN_TRASH: (
        "A restore left this old copy behind. If `tiering reconcile` does not add it to Tiering's records "
        "again, compare its rows with your current data. Drop the copy only if you need none of its rows."
    ),
    FindingCode.MISSING_METADATA: "Restore the lake from a backup, or run `tiering reconcile`.",
    FindingCode.OUTDATED_KEYS: "The next run indexes those keys. To do that now, run `tiering install`.",
    FindingCode.MISSING_KEYS: "Run `tiering install --rebuild-keys`, which reads the keys of all moved rows again.",
    FindingCode.REUSED_KEY: (
        "Both rows are kept. If they are the same row with different times, give the newer one the older one's exact "
        "time: `UPDATE TABLE SET TIME_COLUMN = 'OLD_TIME' WHERE CONDITION`. It then replaces the older row, and keeps "
        "any child rows. Otherwise, change or delete the newer one in your table, or remove one with "
        "`tiering delete DATASET --where CONDITION`. The condition must select only one of the two rows: "
        "see docs/runbooks/quarantine.md."
    ),
    FindingCode.UNCHECKED_INDEX: (
        "Tiering cannot check this unique index across all tiers. It still checks the index within each time "
        "range when it merges late rows."
    ),
    FindingCode.EDITED_DEFINITION: (
        "Undo the edit of the policy file. Until then the dataset is not read, moved or checked."
    ),
    FindingCode.UNKNOWN_DATASET: (
        "Put the dataset back into the policy file. To remove the dataset, first run `tiering untier "
        "DATASET` or, if its table was dropped, `tiering discard DATASET`. Then wait until the cleanup has "
        "deleted the old copies."
    ),
    FindingCode.STUBS_DIFFER: "Run `tiering gateway rebuild`. Until then the gateway refuses the collection.",
    FindingCode.MISSING_ORIGINAL: (
        "Recover PostgreSQL to a later time; see docs/tradingagents/gateway.md#when-a-recall-fails."
    ),
    FindingCode.UNREADABLE: (
        "This part was not checked. To find the cause, run `tiering doctor`. Then run `tiering fsck` again."
    ),
}


@dataclass(frozen=True, slots=True, order=True)
class FsckFinding:
    """A problem or informational note that the consistency check `tiering fsck` reports."""

    code: FindingCode
    subject: str
    text: str

    @property
    def is_note(self) -> bool:
        """Whether the finding is informational only."""
        return self.code in NOTE_CODES

    @property
    def remedy(self) -> str:
        """Advice on how the operator can fix this problem."""
        return FSCK_REMEDIES[self.code]


def confirmed_findings(first_pass: Iterable[FsckFinding], second_pass: Iterable[FsckFinding]) -> list[FsckFinding]:
    """Return the problems that both passes of the check reported. One caused by a move in progress vanishes in the
    second.
    """
    repeated_keys = {(finding.code, finding.subject) for finding in second_pass}
    return sorted(finding for finding in first_pass if (finding.code, finding.subject) in repeated_keys)


def count_readers(file_sizes: list[int], core_count: int, memory_bytes: int, scratch_bytes: int) -> int:
    """Return how many Parquet files to verify at once: one per core, as far as memory and half of the scratch space
    allow.
    """
    totals = accumulate(sorted(file_sizes, reverse=True))
    fitting_count = sum(total <= scratch_bytes // 2 for total in totals)
    return max(1, min(core_count, memory_bytes // READER_MEMORY_BYTES, fitting_count, READERS_MAX))
