"""The entry point of `tiering repair`, which recovers rows that were deleted or changed by mistake.

A backup is restored to a temporary server (the "side copy") and compared with production, and the chosen rows are
written back. Both the CLI command and the Prefect flow use the class `Repair`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

from tiering import errors
from tiering.corrections import read_tenant_due_test
from tiering.lifecycle import Operation, begin_operation
from tiering.lifecycle.compliance import read_registry
from tiering.lifecycle.definitions import require_definition
from tiering.lifecycle.integrity import require_reconciled
from tiering.lifecycle.plan import ErasureRegistry
from tiering.lifecycle.schema import survey_subjects
from tiering.model import Dataset, Form
from tiering.model.backup import StoreName
from tiering.model.repair import KEEP_HOURS_MAX, ExampleRow, RepairReport, RepairRequest, RowState, TableDifference
from tiering.model.subjects import SubjectColumn, TypedId, canonical_text
from tiering.model.text import TimeStyle, format_time, plural
from tiering.repair.comparison import Comparison
from tiering.repair.documents import DocumentComparison, list_stores_to_restore
from tiering.repair.preflight import check_table_request
from tiering.repair.side_copy import open_side_copy
from tiering.repair.tables import TableComparison
from tiering.repair.units import release_untiered_units, untier_blocking_units
from tiering.stores.ledger.audit import list_actions_since
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True, repr=False)  # in debug mode, Prefect logs the results of tasks
class Repair:
    """A repair that is ready to be reviewed and applied: the rows are compared, and the restored copy still runs."""

    _comparison: Comparison

    def report(self) -> RepairReport:
        """Describe the differences, and what has been written."""
        comparison = self._comparison
        request = comparison.request
        action = "Insert the missing rows"
        phrase = ""
        if request.into:
            action = f"Copy the missing and changed rows to {request.into}"
        elif request.replaces:
            action = f"Insert the missing rows, and replace the changed ones of {request.name}"
            if not request.inserts:
                action = f"Replace {', '.join(request.columns)} in the changed rows of {request.name}"
            phrase = f"overwrite rows with {format_time(comparison.restored_at, TimeStyle.SECOND)}"
        warnings = tuple(dict.fromkeys(comparison.warnings))  # some steps run twice
        tables = comparison.summarize()
        if request.into:
            tables = [replace(table, inserted=table.counts[RowState.WRITTEN], replaced=0) for table in tables]
        obstacles = tuple(comparison.obstacles)
        unchecked = tuple(dict.fromkeys(comparison.unchecked))
        return RepairReport(comparison.restored_at, action, phrase, tables, warnings, obstacles, unchecked)

    def read_flagged_keys(self) -> dict[str, list[str]]:
        """Return, by table, the first keys that seem to be reused or whose rows still differ after the repair.

        The keys may be personal data, so they must not be logged.
        """
        return self._comparison.read_flagged_keys()

    def read_examples(self) -> list[ExampleRow]:
        """Return a few differing rows. They may be personal data, so they must not be logged."""
        return self._comparison.read_examples()

    def apply(self, now: datetime, actor: str) -> RepairReport:
        """Write the chosen rows to production, except any that were written, erased or expired in the meantime.

        If a check finds a reason not to proceed, nothing is written. If production rejects a row, the other rows are
        still written, unless the repair fires triggers. Both cases are listed in the result's `problems`, as are the
        rows that still differ from the backup after the last write.

        Raises:
            LeaseHeld, HeldError: Another repair or an erasure is running, or an erasure is unfinished.
            NotReconciled, NotOwner: A database was restored and not reconciled yet, or the database is a copy.
            StoreUnavailable: A lock was lost.
        """
        comparison = self._comparison
        # A table of users has no subject, but an erasure reaches it through the datasets that refer to it.
        datasets = [*comparison.datasets, *comparison.personal_datasets]
        with begin_operation(comparison.stores, Operation.REPAIR, actor, datasets):
            # An approval can take hours. The registry is read under the lock, so no erasure falls in between.
            _exclude_rows(comparison, now)
            comparison.recheck_moved()
            comparison.inspect()
            if comparison.obstacles:
                return self.report()
            self._audit("repair", actor)  # before the first write, so that a killed repair has a record too
            if comparison.request.into:
                comparison.write_copy()
            else:
                self._write_back(now, actor)
                comparison.verify()
            return self._audit("repair-done", actor)

    def _write_back(self, now: datetime, actor: str) -> None:
        comparison = self._comparison
        stores = comparison.stores
        root_names = {dataset.root.name for dataset in comparison.datasets if dataset.is_tiered}
        # The hot tier comes first: an untier applies ON DELETE to the rows whose referenced row is still missing.
        comparison.write_back()
        for root in stores.policies.datasets:
            if root.name in root_names:
                has_work = self.report().pending_count and not comparison.obstacles
                if has_work and untier_blocking_units(comparison, root, now, actor):
                    comparison.write_back()
                release_untiered_units(stores, root, actor)

    def _audit(self, action: str, actor: str) -> RepairReport:
        """Write the row counts to the audit trail and return the report.

        The condition is not recorded, because it may identify a person.
        """
        request = self._comparison.request
        report = self.report()
        counts = {table.table: table.counts for table in report.tables}
        details = {"to": report.restored_at, "action": report.action, "rows": counts, "reason": request.reason}
        details |= {"fire": request.fire, "suppress": request.suppress, "same_rows": request.trusts_keys}
        details["problems"] = list(report.problems)
        with self._comparison.stores.warm.transaction("repair", request.name) as connection:
            append_audit(connection, actor, action, request.name, None, details)
        return report


@contextmanager
def open_repair(stores: Stores, request: RepairRequest, now: datetime) -> Iterator[Repair]:
    """Restore a backup to a temporary server, compare it with production, and yield the prepared repair.

    Production is only read. The temporary server is removed on exit, unless the request asks to keep it.

    Raises:
        BadArgument: The request is invalid, or its table or collection did not exist at the requested time.
        NotFound: No backup reaches the requested time.
        RowsRefused: The table has triggers, and the request does not say whether they should fire.
        SchemaMismatch: A table has no key, or the rows in the backup do not fit its current columns.
    """
    request = _resolve_request(stores, request)
    require_reconciled(stores, "repair")
    comparison_class: type[Comparison]
    if request.is_collection:
        comparison_class = DocumentComparison
        store_names = list_stores_to_restore(stores, request)
    else:
        check_table_request(stores, request)
        comparison_class = TableComparison
        store_names = [StoreName.POSTGRESQL]
    with open_side_copy(stores, store_names, request.to, request.keep_hours) as (side, restored_at):
        comparison = comparison_class(stores, side, request, store_names, restored_at, now)
        if restored_at < request.to:
            moment = format_time(restored_at, TimeStyle.SECOND)
            comparison.warnings.append(
                f"The backups do not allow point-in-time recovery (PITR), so the rows are restored as of {moment}."
            )
        comparison.compare()
        _exclude_rows(comparison, now)
        for dataset in comparison.datasets:
            require_definition(stores, dataset)
            comparison.warnings += _describe_later_commands(stores, dataset, restored_at)
        comparison.inspect()
        comparison.warnings += _describe_unwritten(request, comparison.summarize())
        yield Repair(comparison)


def _describe_unwritten(request: RepairRequest, tables: Sequence[TableDifference]) -> Iterator[str]:
    """Yield a warning if the repair would write no rows, or only some of the rows that differ."""
    counts = Counter[RowState]()
    for table in tables:
        counts.update(table.counts)
    if counts.total() == counts[RowState.EQUAL]:
        finding = "No row differs from the side copy" if counts.total() else "No row of the side copy is selected"
        yield (
            f"{finding}. If the mistake was before `--to`, try an earlier time: "
            "docs/reference/backups.md#find-the-time."
        )
    elif counts[RowState.MISSING] and not request.inserts:
        rows = plural(counts[RowState.MISSING], "missing row is", "missing rows are")
        yield f"{rows} not restored, unless you add `--insert-missing`."
    elif counts[RowState.CHANGED] and not any(table.pending_count for table in tables):
        yield "No row is missing. Try an earlier time, or `--replace` for the table whose rows have changed."


def _is_erased(registry: ErasureRegistry, subjects: Iterable[SubjectColumn], text: str) -> bool:
    """Return whether a stored value is the ID of an erased person, even if the erasure spelled it differently."""
    for subject in subjects:
        canonical = canonical_text(subject.id_type, text) or text
        if any(registry.recognize(TypedId(space, canonical)) for space in subject.spaces):
            return True
    return registry.find(text) is not None


def _exclude_rows(comparison: Comparison, now: datetime) -> None:
    """Exclude rows from the repair if they belong to an erased person or are past their retention."""
    registry = read_registry(comparison.stores)
    # A table without a subject, such as that of the users, has the type of the subjects that refer to it.
    datasets = comparison.personal_datasets or None
    subjects = survey_subjects(comparison.stores, datasets).subjects if registry.requests else {}
    comparison.exclude(partial(_is_erased, registry, subjects.values()))
    if any(erasure.opened_at >= comparison.restored_at for erasure in registry.requests):
        comparison.warnings.append(
            "Somebody was erased after that time. Their rows are left out only if a `subject` column "
            "identified them at that time, so check with `tiering erase --verify --user ID` afterwards."
        )
    for dataset in comparison.datasets:
        if dataset.tenant_retention is None:
            continue
        try:
            is_due = read_tenant_due_test(comparison.stores, dataset, now)
        except errors.PermanentError as exc:  # the mistake may have dropped the lookup
            comparison.warnings.append(f"The next expiry has to apply the retentions of {dataset.name}: {exc.cause}.")
        else:
            comparison.exclude_due_tenants(dataset, dataset.tenant_retention.column, is_due)


def _resolve_request(stores: Stores, request: RepairRequest) -> RepairRequest:
    """Validate a request, and replace the name of a dataset by that of its table or collection."""
    if not request.name.strip():
        raise errors.BadArgument(
            "repair", "rows", "no table was specified", "Give the name of a dataset, a table or a collection."
        )
    if request.into and request.replaces:
        raise errors.BadArgument(
            "repair",
            request.name,
            "`into` copies rows to a new table and replaces no rows, so it cannot be combined with `replace`",
            "Choose either `into` or `replace`.",
        )
    if names := set(request.fire).intersection(request.suppress):
        cause = f"--fire and --suppress both specify {min(names)}"
        raise errors.BadArgument("repair", request.name, cause, "Remove one of the two options.")
    if not 0 <= (request.keep_hours or 0) <= KEEP_HOURS_MAX:
        cause = f"the temporary restored copy of the database cannot be kept for {request.keep_hours} hours"
        raise errors.BadArgument(
            "repair", request.name, cause, f"Set --keep-hours to a value between 0 and {KEEP_HOURS_MAX}."
        )
    request = replace(request, to=request.to.astimezone(UTC))
    dataset = stores.policies.dataset(request.name)
    if dataset is None or request.is_collection:
        return request
    if not dataset.has_rows:
        raise errors.BadArgument(
            "repair",
            dataset.name,
            "this is a dataset of files, and the command restores only rows and documents",
            "To get a file back, restore an earlier version of it in the bucket.",
        )
    if dataset.form is Form.DOCUMENTS:
        return replace(request, name=dataset.hot_collection, is_collection=True)
    return replace(request, name=dataset.hot_table)


def _describe_later_commands(stores: Stores, dataset: Dataset, since: datetime) -> Iterator[str]:
    actions = list_actions_since(stores.warm, dataset.name, since)
    if "delete" in actions:
        yield (
            f"Tiering has deleted rows of {dataset.name} since that time. If you selected those rows, they are "
            "restored too, unless they have expired."
        )
    if "convert" in actions:
        yield (
            f"`tiering convert` has changed {dataset.name} since that time. Rows are restored with their values "
            "from before the conversion."
        )
