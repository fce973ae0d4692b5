"""Define the manifest of a pg_dump backup, and choose which entries of the dump a restore executes."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from pydantic import TypeAdapter, ValidationError

from tiering.errors import CorruptCopy, Unsupported
from tiering.model.time_settings import TimeSettings
from tiering.upgrade.readers.backups import infer_dump_times

FORMAT_VERSION = 1
TIMESCALE = "timescaledb"
BATCH_PARENT_PREFIX = "_timescaledb_internal._compressed_hypertable_"
"""The name prefix of the parent table of compressed chunks, up to TimescaleDB 2.28.

That table has no columns or rows, and querying it fails.
"""
CRON = "pg_cron"

_ENTRY = re.compile(r"(\d+); (\d+) (\d+) (.*)")
_DEPENDS_ON = ";\tdepends on:"
_OUTWARD_KINDS = ("USER MAPPING ", "EVENT TRIGGER ", "PUBLICATION ", "TABLE DATA cron job ")
"""The kinds of dumped objects through which a database could affect other servers, such as user mappings.

They are only restored to a server that replaces production.
"""
_PRIVILEGE_KINDS = ("ACL ", "DEFAULT ACL ")
_OPTIONAL_KINDS = (*_OUTWARD_KINDS, *_PRIVILEGE_KINDS, "SECURITY LABEL ", "MATERIALIZED VIEW DATA ")
"""The kinds of pg_dump entries that may fail to restore without failing the whole restore.

They hold no original rows, and may need privileges that a managed service does not grant.
"""


class DumpUse(Enum):
    """The purpose of restoring a pg_dump backup: a temporary test, a copy beside production, or a new primary."""

    SCRATCH = auto()
    SIDE_COPY = auto()
    PRIMARY = auto()


@dataclass(frozen=True, slots=True)
class DumpedExtension:
    """A PostgreSQL extension that was installed in a dumped database.

    Attributes:
        is_used: Whether any object outside the extension depends on it.
        relations: The extension's own tables, views and sequences, each as `schema name`.
    """

    name: str
    version: str
    schema: str
    is_used: bool
    relations: list[str]


@dataclass(frozen=True, slots=True)
class DumpedDatabase:
    """Describes a PostgreSQL database at the time of its dump. Table and object names are quoted for SQL.

    Attributes:
        tables: The row count and checksum of each table.
        omitted: The relations that are not in the dump, because the role cannot read them or what they depend on.
        omitted_keys: The foreign keys that reference an omitted relation, each as (catalog OID, constraint OID).
        roles: The roles that own something, have a privilege, or are named by a policy.
        owners: The kind, name and owner of each object.
        settings: The database's settings as (role, `name=value`). The role is "" if the setting applies to all roles.
        times: The time zone and date style of a new session, under which the rows satisfied their constraints. None if
            the backup has not recorded them.
    """

    name: str
    major_version: int
    encoding: str
    collation: str
    ctype: str
    extensions: list[DumpedExtension]
    tables: dict[str, tuple[int, str]]
    omitted: list[str]
    omitted_keys: list[tuple[int, int]]
    roles: list[str]
    owners: list[tuple[str, str, str]]
    settings: list[tuple[str, str]]
    times: TimeSettings | None = None

    @property
    def restore_settings(self) -> dict[str, str]:
        """The TimeZone and DateStyle to use during a restore, so that the rows satisfy their CHECK constraints."""
        if self.times:
            return {"TimeZone": self.times.time_zone, "DateStyle": self.times.date_style}
        return infer_dump_times(self.settings)

    @property
    def has_timescale(self) -> bool:
        """Whether the database uses TimescaleDB, which needs the same version and a special restore procedure."""
        return any(extension.name == TIMESCALE for extension in self.extensions)


@dataclass(frozen=True, slots=True)
class ArchiveEntry:
    """A line of `pg_restore --list`. `text` has the kind, schema, name and owner, none of them quoted."""

    number: int
    object_id: tuple[int, int]
    text: str
    depends_on: tuple[int, ...] = ()

    @property
    def identity(self) -> str:
        """The entry's text without the owner, which identifies the same object in another database."""
        return self.text.rpartition(" ")[0]


@dataclass(frozen=True, slots=True)
class DestinationObjects:
    """The objects that a hosting provider or an extension has already created in a restore's target database.

    Attributes:
        identities: The existing objects, identified as in the output of `pg_restore --list`.
        closed_schemas: The schemas in which Tiering's role cannot create objects.
        kept_relations: The tables and sequences that the restore leaves unchanged, each as `schema name`.
    """

    identities: frozenset[str] = frozenset()
    closed_schemas: tuple[str, ...] = ()
    kept_relations: tuple[str, ...] = ()

    def has_object(self, entry: ArchiveEntry) -> bool:
        """Return whether the target database already has the object that a pg_dump entry would create.

        Entries that grant privileges never count as existing, because they add to the existing privileges.
        """
        return entry.identity in self.identities and not entry.text.startswith(_PRIVILEGE_KINDS)

    def is_closed_to(self, entry: ArchiveEntry) -> bool:
        """Return whether an entry belongs to a schema in which Tiering's role cannot create objects."""
        return any(re.match(f"[A-Z ]+ {re.escape(schema)} ", entry.text) for schema in self.closed_schemas)


def manifest_to_json(databases: list[DumpedDatabase]) -> bytes:
    """Serialise the manifest of a backup."""
    return TypeAdapter(list[DumpedDatabase]).dump_json(databases)


def parse_dump_manifest(data: bytes, version: object, backup_id: str) -> list[DumpedDatabase]:
    """Parse a manifest; raise Unsupported if it has another format version, and CorruptCopy if it is malformed."""
    if version != FORMAT_VERSION:
        raise Unsupported(
            "read",
            backup_id,
            f"the backup's format has version {version}, which this version of Tiering does not support",
            "Upgrade tiering on this machine.",
        )
    try:
        return TypeAdapter(list[DumpedDatabase]).validate_json(data)
    except ValidationError:  # its message quotes the input, in which a setting may be a secret
        raise CorruptCopy("read", backup_id, "the backup's manifest is malformed", "Choose another backup.") from None


def parse_archive_listing(listing: str) -> list[ArchiveEntry]:
    """Parse the output of `pg_restore --list --verbose`, which writes line breaks in names as spaces."""
    entries: list[ArchiveEntry] = []
    for line in listing.split("\n"):
        if match := _ENTRY.fullmatch(line):
            entries.append(ArchiveEntry(int(match[1]), (int(match[2]), int(match[3])), match[4]))
        elif line.startswith(_DEPENDS_ON) and entries:
            entries[-1] = replace(entries[-1], depends_on=tuple(map(int, line.removeprefix(_DEPENDS_ON).split())))
    return entries


def select_entries(
    entries: Sequence[ArchiveEntry],
    dumped: DumpedDatabase,
    use: DumpUse,
    absent_extensions: Collection[str],
    destination: DestinationObjects,
) -> tuple[list[int], list[int]]:
    """Choose which entries of a pg_dump archive to restore, and return their numbers as (required, optional).

    A failure of an optional entry is only reported.

    The entries for extensions, their schemas and the schema `public` are skipped, because those objects exist already.
    """
    schemas = {"public", *(extension.schema for extension in dumped.extensions)}
    existing = ("EXTENSION ", *(f"SCHEMA - {schema} " for schema in schemas))
    absent_prefixes = []
    for extension in dumped.extensions:
        if extension.name in absent_extensions:
            for relation in extension.relations:
                for kind in ("TABLE DATA", "SEQUENCE SET", "POLICY", "ROW SECURITY"):
                    absent_prefixes.append(f"{kind} {relation} ")
    left_out = tuple(absent_prefixes)
    for relation in destination.kept_relations:
        left_out += (f"TABLE DATA {relation} ", f"SEQUENCE SET {relation} ")
    if use is not DumpUse.PRIMARY:
        left_out += _OUTWARD_KINDS

    required = list[int]()
    optional = list[int]()
    groups: dict[int, list[int]] = {}
    cron_entries = _with_dependents(entries, f"EXTENSION - {CRON} ") if CRON in absent_extensions else set()
    for entry in entries:
        is_left_out = entry.text.startswith(existing + left_out) or entry.object_id in dumped.omitted_keys
        if is_left_out or destination.has_object(entry):
            group = []
        elif entry.text.startswith("TABLE DATA "):
            # Rows are never optional: after a refused COPY, psql would run them as commands.
            group = required
        elif entry.text.startswith(_OPTIONAL_KINDS):
            group = optional
        elif entry.text.startswith("COMMENT ") and entry.depends_on:
            # A comment is required, optional or skipped together with the object that it describes.
            group = groups.get(entry.depends_on[0], optional)
        elif entry.number in cron_entries or destination.is_closed_to(entry):
            group = optional
        else:
            group = required
        group.append(entry.number)
        groups[entry.number] = group
    return required, optional


def _with_dependents(entries: Sequence[ArchiveEntry], prefix: str) -> set[int]:
    numbers = set[int]()
    for entry in entries:  # each follows those that it depends on
        if entry.text.startswith(prefix) or numbers.intersection(entry.depends_on):
            numbers.add(entry.number)
    return numbers


def compare_tables(expected: Mapping[str, tuple[int, str]], restored: Mapping[str, tuple[int, str]]) -> list[str]:
    """Describe each table that is missing after a restore, or whose rows differ from the dump's snapshot."""
    differences = []
    for table, (row_count, digest) in expected.items():
        if table not in restored:
            differences.append(f"{table} is missing")
        elif restored[table][0] != row_count:
            differences.append(f"the row count of {table} is {restored[table][0]:,} instead of {row_count:,}")
        elif restored[table][1] != digest:
            differences.append(f"{table} has other values than in the snapshot")
    return differences
