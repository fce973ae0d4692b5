"""Reject a policy whose table, key or time settings changed after the dataset's rows were moved. Read-only."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from tiering import errors
from tiering.lifecycle.documents.ownership import read_ownership
from tiering.lifecycle.documents.times import require_format
from tiering.lifecycle.held_ranges import read_holds
from tiering.lifecycle.plan import definitions as plan
from tiering.model import Dataset
from tiering.model.definition import Definition, PinnedColumn
from tiering.model.kinds import select_by_kind
from tiering.model.text import plural
from tiering.stores.ledger import definitions as ledger
from tiering.stores.ledger.columns import identify_columns, without_timeline
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.ownership import find_foreign_names
from tiering.upgrade.definitions import infer_definition


@dataclass(frozen=True, slots=True)
class DefinitionCheck:
    """The result of comparing a dataset's table, key and time settings in the policy with the saved settings.

    Attributes:
        pinned: The settings exactly as they were saved, or None if there are none.
        recorded: The saved or inferred settings, with the current names of the table and its columns.
        edits: How the policy differs from `recorded`. No moved data depends on these differences.
    """

    pinned: Definition | None
    recorded: Definition
    present: Definition
    edits: Sequence[plan.PolicyEdit]


def require_definition(stores: Stores, dataset: Dataset, *, is_untier: bool = False) -> DefinitionCheck:
    """Check that a dataset's table, key and time settings are still those under which its rows were moved.

    MongoDB is only queried if the settings differ. With `is_untier`, a dataset may bring its own rows back even if
    rows of the same table were also moved under another dataset name.

    Raises:
        PolicyError: Rows were moved with different settings or under another dataset name. Or the dataset is not
            installed yet, and the application already uses a name that Tiering needs.
    """
    with stores.warm.transaction("read the definition of", dataset.name, read_only=True) as connection:
        definitions, unpinned = ledger.read_definitions(connection)
    pinned = definitions.get(dataset.name)
    source = _source_of(stores, dataset)
    present, names = source.identify(pinned)

    # A dataset's columns are recorded before its definition. The table's identity is enough to detect a rename.
    for name, identity in unpinned.items():
        definitions[name] = Definition("postgresql", source_identity=without_timeline(identity))
    for namesake in plan.find_namesakes(dataset.name, present, definitions, stores.policies):
        units = count_dependent_units(stores, namesake, all_trash=True)
        if units and not (is_untier and count_dependent_units(stores, dataset.name)):
            raise plan.refuse_rename(dataset.name, namesake, present.source, units)

    if not dataset.is_tiered:
        if units := count_dependent_units(stores, dataset.name):
            raise plan.refuse_state(dataset.name, dataset.state, units)
        return DefinitionCheck(pinned, present, present, ())

    if pinned is None and not is_untier:
        require_free_names(stores, dataset)
    recorded = plan.follow_renames(pinned or infer_definition(stores, dataset, present, names), present, names)
    edits = plan.find_edits(recorded, present)
    require_harmless_edits(stores, dataset, recorded, edits)
    source.require_time_format()
    return DefinitionCheck(pinned, recorded, present, edits)


def require_free_names(stores: Stores, dataset: Dataset) -> None:
    """Raise PolicyError if the application already uses a name that Tiering needs for this dataset."""
    if names := _source_of(stores, dataset).find_taken_names():
        raise plan.refuse_taken_names(dataset.name, names)


def require_harmless_edits(
    stores: Stores, dataset: Dataset, recorded: Definition, edits: Sequence[plan.PolicyEdit]
) -> None:
    """Raise PolicyError if the edits change a setting on which moved rows or a time range's legal hold depend."""
    if not edits:
        return
    keys = {edit.key for edit in edits}
    if keys & plan.TIME_KEYS:
        for hold in read_holds(stores, dataset).holds:
            if hold.begin:
                raise plan.refuse_held_edits(dataset.name, hold.name, edits)
    # Warm documents are whole, so only lake files depend on the fields. The trash of documents is found by their time.
    is_by_time = recorded.hot == "mongodb" and keys != {"fields"}
    units = count_dependent_units(stores, dataset.name, in_lake=keys == {"fields"}, all_trash=is_by_time)
    # Rows in sealed tables depend on the definition too, although the ledger has no unit for them.
    if not units and recorded.hot == "postgresql":
        units = _count_sealed_tables(stores, dataset.name, is_child=bool(recorded.parent))
    if units:
        root = recorded.parent or dataset.name
        raise plan.refuse_edits(dataset.name, (stores.policies.dataset(root) or dataset).root.name, edits, units)


def count_dependent_units(stores: Stores, name: str, *, in_lake: bool = False, all_trash: bool = False) -> int:
    """Count the moved time ranges that can only be read correctly with the dataset's saved key and time settings."""
    with stores.warm.transaction("count the units of", name, read_only=True) as connection:
        return ledger.count_dependent_units(connection, name, in_lake=in_lake, all_trash=all_trash)


def _count_sealed_tables(stores: Stores, name: str, *, is_child: bool) -> int:
    """Count the tables in which Tiering still holds rows that it took out of the application's table for a move."""
    with stores.hot.transaction("count the sealed units of", name, read_only=True) as connection:
        tables = partitions.existing_relations(connection, [f"hot.{name}_late"] if is_child else [])
        if partitions.relation_exists(connection, partitions.sealed_parent(name)):
            tables += partitions.child_tables(connection, partitions.sealed_parent(name))
        return sum(partitions.has_rows(connection, table) for table in tables)


@dataclass(frozen=True)
class _DatasetSource:
    """Looks up the table, key and time settings of a dataset in its database, to compare them with the policy.

    This base class is used for datasets of files, which have nothing to look up.
    """

    stores: Stores
    dataset: Dataset

    def identify(self, pinned: Definition | None) -> tuple[Definition, Mapping[str, str]]:
        """Return the dataset's current settings with rename-proof identifiers, and a map from identifier to column
        name.
        """
        return Definition.of(self.dataset), {}

    def require_time_format(self) -> None:
        """Raise PolicyError if data was moved with a time format that the policy no longer accepts."""

    def find_taken_names(self) -> list[str]:
        """List the application's objects that are named like those which Tiering creates for the dataset."""
        return []


class _TableSource(_DatasetSource):
    def identify(self, pinned: Definition | None) -> tuple[Definition, Mapping[str, str]]:
        dataset = self.dataset
        definition = Definition.of(self.dataset)
        identities: dict[str, dict[str, str]] = {}
        source_identity = ""
        with self.stores.hot.transaction("identify", dataset.name, read_only=True) as connection:
            # A child takes its time and subject from the topmost table. Its own table comes last, so that
            # `source_identity` is that table's after the loop.
            for table in dict.fromkeys((dataset.root.hot_table, dataset.hot_table)):
                columns, identity = identify_columns(connection, table)
                source_identity = without_timeline(identity) if columns else ""
                identities[table] = {name: f"{source_identity}/{attnum}" for attnum, name, _, _ in columns}

        def with_identity(column: PinnedColumn, table: str) -> PinnedColumn:
            return replace(column, identity=identities[table].get(column.name, ""))

        present = replace(
            definition,
            source_identity=source_identity,
            time_column=with_identity(definition.time_column, dataset.root.hot_table),
            key=tuple(with_identity(column, dataset.hot_table) for column in definition.key),
            subject=with_identity(definition.subject, dataset.root.hot_table),
        )
        return present, {identity: name for columns in identities.values() for name, identity in columns.items()}

    def find_taken_names(self) -> list[str]:
        stores = self.stores
        name = self.dataset.name
        with stores.warm.transaction("inspect", name, read_only=True) as connection:
            is_installed = ledger.has_been_installed(connection, name)
            names = find_foreign_names(connection, name, is_installed=is_installed)
        if not stores.is_one_database:
            with stores.hot.transaction("inspect", name, read_only=True) as connection:
                names += find_foreign_names(connection, name, is_installed=is_installed)
        return names


class _CollectionSource(_DatasetSource):
    def identify(self, pinned: Definition | None) -> tuple[Definition, Mapping[str, str]]:
        present = Definition.of(self.dataset)
        if pinned is None or pinned.source != present.source:
            # Commands that do not touch the documents must work without a configured MongoDB.
            with suppress(errors.SettingsError):
                identity = self.stores.hot_documents.collection_uuid(self.dataset.hot_collection)
                present = replace(present, source_identity=identity)
        return present, {}

    def require_time_format(self) -> None:
        require_format(self.stores, self.dataset)

    def find_taken_names(self) -> list[str]:
        if not self.stores.hot_documents.is_configured:
            return []
        return [name for _, name in read_ownership(self.stores, self.dataset).foreign]


def _source_of(stores: Stores, dataset: Dataset) -> _DatasetSource:
    source_class: type[_DatasetSource] = select_by_kind(
        dataset, table=_TableSource, documents=_CollectionSource, files=_DatasetSource
    )
    return source_class(stores, dataset)


def find_refusal(stores: Stores, dataset: Dataset, *, checks_names: bool = False) -> errors.PolicyError | None:
    """Return the error if a dataset's policy no longer fits its moved rows, or None if it fits.

    With `checks_names`, also report names that Tiering needs but the application uses.
    """
    try:
        if require_definition(stores, dataset).pinned and checks_names:
            require_free_names(stores, dataset)
    except errors.PolicyError as exc:
        return exc
    return None


def find_orphaned_datasets(stores: Stores) -> Iterator[tuple[str, str]]:
    """Yield the name and a description of each dataset that has moved or discarded rows, but is no longer tiered by the
    policy.
    """
    with stores.warm.transaction("count", "the units", read_only=True) as connection:
        counts = ledger.count_stored_units(connection)
        discarded_names = ledger.list_unswept_discards(connection)
    for name in discarded_names:
        if stores.policies.dataset(name) is None:
            yield (
                name,
                (
                    "the discarded rows of this dataset are still in the trash (the copies kept for an undo). The "
                    "cleanup and erasures do not find them while the dataset is missing from the policy file"
                ),
            )
    for name, units, rows in counts:
        dataset = stores.policies.dataset(name)
        if dataset is None or not dataset.is_tiered:
            reason = f"has `state: {dataset.state}` for it" if dataset else "has no such dataset"
            yield (
                name,
                (
                    f"Tiering has moved {plural(units, 'time range')} with {plural(rows, 'row')} of this dataset out "
                    f"of the hot tier, but the policy {reason}"
                ),
            )
