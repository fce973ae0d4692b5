"""Delete the rows that are past their tenant's retention period. A run can be killed at any time and started again.

All time ranges are searched before any is changed, because the total number of rows decides how long they are kept for
an undo. A time range with expired rows is searched twice: once to count each tenant's rows, and once for their keys.

An index lets later runs skip time ranges. A time range enters the index only when it has no expired rows left, so a
crash, a race or an undo never makes a later run overlook expired rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial

from tiering import errors
from tiering.corrections import api as corrections
from tiering.corrections.api import KeysByUnit
from tiering.corrections.plan import SelectedKeys, Span
from tiering.corrections.tenants import plan, search
from tiering.corrections.unit import deletion_effects_of
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import pacer_of
from tiering.lifecycle.lake import is_deep_archived, require_all_readable
from tiering.lifecycle.plan import has_deleted_rows
from tiering.lifecycle.planning import confirm_time_reached, read_expiry_reference, with_age_rule
from tiering.lifecycle.schema import require_converted
from tiering.model import Dataset, Form, Residence, TenantRetention, Tier, Unit
from tiering.model.tenants import TenantExpiry, TenantIndex
from tiering.model.text import plural
from tiering.policy.spans import EARLIEST
from tiering.stores.ledger import searches
from tiering.stores.ledger.adopted import put_adopted_record, read_adopted_record
from tiering.stores.ledger.audit import audit_position
from tiering.stores.ledger.move_details import ExpiryDetails
from tiering.stores.ledger.records import UNUSUAL_KEEP
from tiering.stores.ledger.trash import server_time
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores

_INDEXES = "tenant indexes, version 1"


def expire_tenants(
    stores: Stores, name: str, now: datetime, moved_at: datetime, actor: str, *, dry_run: bool = False
) -> TenantExpiry:
    """Delete the rows of dataset `name` that are past their tenant's retention period at the time `now`.

    The deleted rows can be restored for the policy's undo window, counted from `moved_at`. An unusable list of tenants,
    or a failure in one time range, is reported in the result instead of being raised.

    Raises:
        StoreUnavailable: A database or S3 cannot be reached.
    """
    dataset = with_age_rule(stores, lifecycle.require_dataset(stores, name))
    assert dataset.tenant_retention is not None
    result = TenantExpiry(name, dry_run)
    with _report_errors(result, name):
        residences, newest = lifecycle.survey_dataset(stores, dataset, is_routine=True)
        reference = read_expiry_reference(stores, dataset, residences, newest, now)
        if newest is not None and reference is not None:
            index = _read_index(stores, name, search.identify_column(stores, dataset, dataset.tenant_retention.column))
            expiry = _ExpiryRun(
                stores, dataset, dataset.tenant_retention, now, reference, moved_at, actor, index, result
            )
            expiry.run(residences)
    return result


@contextmanager
def _report_errors(result: TenantExpiry, subject: str) -> Iterator[None]:
    try:
        yield
    except errors.StoreUnavailable, errors.NoProgress:
        raise  # each further unit would wait too
    except (errors.HeldError, errors.InDeepArchive, errors.LeaseHeld, errors.ObjectLocked) as exc:
        result.waiting[subject] = exc.cause
    except errors.TieringError as exc:
        result.problems[subject] = str(exc)


def _read_index(stores: Stores, name: str, column: str) -> TenantIndex:
    with stores.warm.transaction("read the tenants of", name, read_only=True) as connection:
        audit_id = audit_position(connection)
        index = read_adopted_record(connection, _INDEXES, name, TenantIndex)
        if index is None or index.column != column:
            index = TenantIndex(column)
        elif searches.is_outdated(connection, name, index.audit_id):
            # An undo or a restore may have brought rows back. Only a lake file cannot change under its name.
            index.versions = {begin: text for begin, text in index.versions.items() if text.startswith(Tier.COLD)}
    index.audit_id = audit_id
    return index


@dataclass
class _ExpiryRun:
    """One run that deletes a dataset's rows according to each tenant's retention period.

    The age of a row is measured up to the time `reference`, as it is for the retention of the whole dataset.
    """

    stores: Stores
    dataset: Dataset
    rule: TenantRetention
    now: datetime
    reference: datetime
    moved_at: datetime
    actor: str
    index: TenantIndex
    result: TenantExpiry
    due_tenants: set[str] = field(default_factory=set)
    needed_counts: Counter[str] = field(default_factory=Counter)
    """For each time range, the number of expired rows that are kept because other rows refer to them."""
    postponed: list[tuple[plan.DueUnit, Span, KeysByUnit]] = field(default_factory=list)
    """Expired rows that other rows refer to. They are tried again at the end, when the referring rows may be gone
    too.
    """
    postponed_count: int = 0

    def run(self, residences: list[Residence]) -> None:
        search.require_searchable(self.stores, self.dataset)
        plans = search.read_plans(self.stores, self.dataset, self.rule)
        cutoffs = plan.find_cutoffs(self.dataset, plans, self.reference)
        self._report_lookup(cutoffs, is_empty=not plans)
        # What today's retentions would already have taken at the last run has come due suddenly.
        last_cutoffs = plan.find_cutoffs(self.dataset, plans, self.index.reference or self.reference)
        due_units = self._search_units(residences, cutoffs, last_cutoffs)
        may_be_estimate = self.dataset.form is Form.TABLE and not self.dataset.ages_by_calendar
        if due_units and may_be_estimate and not confirm_time_reached(self.stores, self.dataset, self.reference):
            # The newest row was estimated from statistics, and has been deleted since.
            residences, newest = lifecycle.survey_dataset(self.stores, self.dataset)
            self.reference = min(self.reference, newest or EARLIEST)
            cutoffs = plan.find_cutoffs(self.dataset, plans, self.reference)
            due_units = self._search_units(residences, cutoffs, last_cutoffs)
        reason = ""
        if due_units:
            reason = plan.explain_unusual(due_units, residences) or self.index.unusual_reason
        if self.result.is_dry_run:
            self.result.rows = {due.unit.name: due.due_count for due in due_units}
            if reason:
                self.result.warnings.append(f"The expiry of {self.dataset.name} would be unusual: {reason}.")
            return
        # Also without a search: measured from an old reference, a change of plans would not look sudden.
        self._save_index(reason)
        if due_units:
            self._delete_units(due_units, reason)
            self._index_expired_units(due_units, residences)
            settled_counts = Counter(self.result.rows) + self.needed_counts
            is_unfinished = any(settled_counts[due.unit.name] < due.due_count for due in due_units)
            self._save_index(reason if is_unfinished else "")

    def _index_expired_units(self, due_units: list[plan.DueUnit], searched: list[Residence]) -> None:
        """Remember the time ranges from which all expired rows were deleted, so that the next run need not search
        them.
        """
        residences, _ = lifecycle.survey_dataset(self.stores, self.dataset, is_routine=True)
        old_homes = {residence.unit.begin: residence for residence in searched}
        homes = {residence.unit.begin: residence for residence in residences}
        old_versions = plan.list_versions(searched, self.now)
        versions = plan.list_versions(residences, self.now)
        for due in due_units:
            begin = due.unit.begin
            if self.result.rows.get(due.unit.name) != due.due_count or begin not in homes:
                continue
            has_stayed_hot = homes[begin].tier is Tier.HOT and versions[begin] == old_versions[begin]
            if has_stayed_hot or plan.has_only_lost_rows(old_homes[begin], homes[begin], due):
                self.index.versions[begin] = versions[begin]

    def _report_lookup(self, cutoffs: plan.TenantCutoffs, *, is_empty: bool) -> None:
        lookup = f"The tenant lookup of {self.dataset.name}"
        default = f"the dataset's retention of {self.dataset.policy.retention}"
        if is_empty:
            self.result.warnings.append(f"{lookup} is empty, so every tenant has {default}.")
        if cutoffs.longer_count:
            rows = plural(cutoffs.longer_count, "row")
            self.result.warnings.append(f"{lookup} has {rows} beyond {default}, which applies instead.")
        if cutoffs.invalid_count:
            self.result.problems[f"{self.dataset.name} lookup"] = (
                f"{lookup} has {plural(cutoffs.invalid_count, 'row')} without a valid retention, so {default} applies. "
                "Write NULL or a positive length such as 30d, or list the plans in `tenant_retention.keep`."
            )

    def _save_index(self, unusual_reason: str) -> None:
        self.index.reference = self.reference
        self.index.unusual_reason = unusual_reason
        with self.stores.warm.transaction("record the tenants of", self.dataset.name) as connection:
            put_adopted_record(connection, _INDEXES, self.dataset.name, self.index)

    def _search_units(
        self, residences: list[Residence], cutoffs: plan.TenantCutoffs, last_cutoffs: plan.TenantCutoffs
    ) -> list[plan.DueUnit]:
        """Return the time ranges that contain rows past their tenant's retention period.

        A time range is read only if it is old enough and the index of earlier searches cannot rule it out. Time ranges
        without expired rows are added to that index.
        """
        expired_until = plan.dataset_cutoff(self.dataset, self.reference)
        residences = [home for home in residences if home.tier is not Tier.EXPIRED and home.unit.end > expired_until]
        versions = plan.list_versions(residences, self.now)
        plan.forget_stale_units(self.index, [residence.unit for residence in residences], versions, cutoffs)
        latest_end = max(cutoffs.ends.values(), default=EARLIEST)
        due_units = []
        for residence in residences:
            unit = residence.unit
            if unit.end > latest_end or unit.begin in self.index.versions:
                continue
            if reason := plan.explain_wait(self.dataset, residence):
                self.result.waiting[unit.name] = reason
                continue
            with _report_errors(self.result, unit.name):
                self._require_readable(unit)
                counts = search.count_tenant_rows(self.stores, self.dataset, self.rule.column, unit)
                self.result.searched_units += 1
                if tenants := cutoffs.select_due(counts, unit.end):
                    self.due_tenants.update(tenants)
                    due_count = sum(counts[tenant] for tenant in tenants)
                    sudden_count = sum(counts[tenant] for tenant in last_cutoffs.select_due(tenants, unit.end))
                    due_units.append(
                        plan.DueUnit(unit, counts.total(), due_count, sudden_count, residence.late_count > 0)
                    )
                else:  # the version is from before the search, so a write meanwhile is not missed
                    self.index.versions[unit.begin] = versions[unit.begin]
                plan.index_tenants(self.index, unit, counts.keys() - set(tenants))
        return due_units

    def _require_readable(self, unit: Unit) -> None:
        """Raise InDeepArchive if a Parquet file of this time range, or of its child tables, is in S3 Deep Archive.

        The restores of all these files are requested together. Otherwise the first restored copy could expire before
        the last one is ready.
        """
        records = [self.stores.ledger.unit(member.name, unit.begin) for member in self.dataset.family]
        archived = [record for record in records if record and is_deep_archived(record)]
        if archived and self.result.is_dry_run:
            raise errors.InDeepArchive(
                "read",
                unit.name,
                "this time range is in deep archive. A real run restores it from there, but a dry run does not",
                "Run the command without --dry-run, or restore the files from deep archive first.",
            )
        require_all_readable(self.stores, archived, self.moved_at)

    def _delete_units(self, due_units: list[plan.DueUnit], unusual_reason: str) -> None:
        name = self.dataset.name
        if self.dataset.form is Form.TABLE:
            # After a table was replaced or truncated, the lookup may have other tenants under the moved rows' values.
            require_converted(self.stores, self.dataset, operation=search.OPERATION)
        number = corrections.draw_correction_number(self.stores)
        expiry = ExpiryDetails(expired_at=self.now)
        if unusual_reason:
            with self.stores.warm.transaction("review the expiry of", name) as connection:
                keep_until = server_time(connection) + UNUSUAL_KEEP
                expiry = ExpiryDetails(expired_at=self.now, unusual_reason=unusual_reason, keep_until=keep_until)
                append_audit(
                    connection, self.actor, "unusual-expiry", name, None, {"delete": number} | expiry.to_json()
                )
        for due in due_units:
            if self._is_trash_full():
                self.result.waiting[due.unit.name] = (
                    "the copies of deleted rows fill `sweep.disk_budget` until the cleanup removes them"
                )
                continue
            with _report_errors(self.result, due.unit.name):
                for span in due.split():
                    self._delete_range(due, span, number, expiry)
        for due, span, keys in reversed(self.postponed):  # a chain of replies goes from its newest end
            with _report_errors(self.result, due.unit.name):
                self._delete_range(due, span, number, expiry, keys)
        if unusual_reason and self.result.rows:
            self.result.warnings.append(
                f"The expiry of {name} is unusual: {unusual_reason}. A copy of the expired rows is kept until "
                f"{expiry.keep_until:%Y-%m-%d}. If the expiry is a mistake, correct the retentions and run "
                f"`tiering undo --delete {number}`. If it is intended, run `tiering sweep "
                f"--accept-expiry {name}`."
            )

    def _is_trash_full(self) -> bool:
        """Return whether the deleted rows that are kept for an undo have used up the configured disk budget.

        Rows deleted from S3 are kept in the hot database, whose disk a large backlog could fill.
        """
        budget_bytes = self.stores.policies.budget.disk_bytes
        if not budget_bytes:
            return False
        size_bytes = 0
        for member in self.dataset.family:
            items = [item for item in self.stores.ledger.trash(member.name) if has_deleted_rows(item.location)]
            size_bytes += deletion_effects_of(member).measure_trash(self.stores, member, items)
        return size_bytes >= budget_bytes

    def _delete_range(
        self, due: plan.DueUnit, span: Span, number: int, expiry: ExpiryDetails, postponed: KeysByUnit | None = None
    ) -> None:
        unit = due.unit
        stores = self.stores
        pacer_of(stores, stores.hot, self.dataset).wait()
        # A backlog takes hours, during which a tenant may change to a longer plan.
        cutoffs = plan.find_cutoffs(self.dataset, search.read_plans(stores, self.dataset, self.rule), self.reference)
        tenants = cutoffs.select_due(self.due_tenants, unit.end)

        def find_keys(_: Span | None) -> SelectedKeys:
            return search.find_tenant_keys(stores, self.dataset, self.rule.column, tenants, span, self.moved_at)

        if postponed:
            selection = corrections.select_rows(stores, self.dataset, lambda _: iter(()), span)
            # They were hot rows, but may have changed and moved since their search.
            selection = replace(selection, find=find_keys, keys=postponed, had_late_rows=True)
        else:
            selection = corrections.select_rows(stores, self.dataset, find_keys, span)
            selection = replace(selection, had_late_rows=due.has_late_rows)
        keys = selection.keys
        if self.dataset.form is Form.TABLE:
            keys = self._leave_out_needed_rows(due, span, keys, may_postpone=not postponed)
        recheck = partial(search.recheck_tenant_keys, stores, self.dataset, self.rule.column, set(tenants))
        selection = replace(selection, keys=keys, recheck=recheck)
        deleted = corrections.delete(
            stores, selection, self.moved_at, self.actor, "tenant retention", number=number, expiry=expiry
        )
        if deleted.row_count:
            self.result.number = deleted.number
            self.result.rows[unit.name] = self.result.rows.get(unit.name, 0) + deleted.row_count

    def _leave_out_needed_rows(
        self, due: plan.DueUnit, span: Span, keys_by_unit: KeysByUnit, *, may_postpone: bool
    ) -> KeysByUnit:
        """Exclude from a tenant's expiry the rows that other rows refer to by a foreign key.

        An ON DELETE action would change the referring rows, and an undo could not revert that.
        """
        free_keys = {}
        for unit, keys in keys_by_unit.items():
            needed_keys = search.find_needed_keys(self.stores, self.dataset, unit, keys)
            if needed_keys and may_postpone and self.postponed_count < plan.PIECE_DUE_ROWS:  # all are in memory
                self.postponed.append((due, span, {unit: set(needed_keys)}))
                self.postponed_count += len(needed_keys)
            elif needed_keys:
                self.needed_counts[unit.name] += len(needed_keys)
                rows = plural(len(needed_keys), "due row stays", "due rows stay")
                names = ", ".join(sorted(set(needed_keys.values())))
                self.result.warnings.append(f"In {unit.name}, {rows} while referenced by {names}.")
            if len(needed_keys) < len(keys):
                free_keys[unit] = keys.difference(needed_keys)
        return free_keys
