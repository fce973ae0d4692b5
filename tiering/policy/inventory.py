"""Decide whether a table's triggers, constraints and other attached objects make moving its rows unsafe.

stores/postgres/inventory.py finds the objects, and labels each with a kind, usually the name of its system catalog. An
object whose kind is not listed in `KINDS` blocks the move. A table that uses a feature of a later PostgreSQL version or
of an extension is therefore refused until that feature is added to `KINDS`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from enum import Enum, IntEnum, auto
from fnmatch import fnmatchcase

from tiering.model import Dataset
from tiering.policy.obstacles import Obstacle, unacknowledged

SKIP_TRIGGER = "WHEN (current_setting('tiering.moving', true) IS DISTINCT FROM 'on')"
"""The WHEN clause that makes an application's trigger ignore the rows that Tiering moves."""

COLUMNS_MAX = 999
"""The most columns that a tiered table can have. Tiering reserves the higher Iceberg field IDs for its own columns."""


class TablePart(IntEnum):
    """What a move does to a table or partition, which determines whether its triggers and other objects are a problem.

    Attributes:
        ROWS: A table whose rows leave by DELETE, and return by INSERT.
        PARENT: A partitioned table, or its default partition. It stays while its other partitions leave.
        PARTITION: A partition that is detached and dropped, and returns as a new table.
    """

    ROWS = 0
    PARENT = 1
    PARTITION = 2


class KindVerdict(Enum):
    """How a kind of database object, such as a trigger or a view, affects moving a table's rows.

    Attributes:
        PRESERVED: The object leaves with a partition, and returns with it.
        HARMLESS: The object and the move do not affect each other.
        WARNING: The move is allowed, but the table's owner is warned.
        DOUBT: This blocks the first install, and is later a warning, because pausing the moves would do more harm.
    """

    PRESERVED = auto()
    HARMLESS = auto()
    WARNING = auto()
    DOUBT = auto()
    OBSTACLE = auto()


PRESERVED, HARMLESS, WARNING, DOUBT, OBSTACLE = KindVerdict


@dataclass(frozen=True, slots=True)
class InventoryItem:
    """An object or property that may affect moving a table, such as a trigger.

    `quoted` is the table's name, quoted for SQL.
    """

    table: str
    quoted: str
    kind: str
    name: str
    detail: str = ""


@dataclass(frozen=True, slots=True)
class ItemKind:
    """Whether one kind of database object, such as a delete trigger, blocks moves, and the messages to show about it.

    There is a verdict for each `TablePart`. The messages are templates, filled in with the fields of an
    `InventoryItem`.

    Attributes:
        safe_if: When the user may safely override the verdict by listing `token` in `acknowledge`. Empty if never.
        is_of_role: Whether the finding depends on the PostgreSQL role that inspects the table.
        accepts_pattern: Whether `acknowledge` may match `token` with wildcards, because another program chooses the
            name.
    """

    verdicts: tuple[KindVerdict, KindVerdict, KindVerdict]
    cause: str = "{name} is tied to {table}, and would not be restored when that partition is moved back"
    remedy: str = "Remove that object, or tie it to the partitioned table instead."
    safe_if: str = ""
    token: str = "{name}"
    is_of_role: bool = False
    accepts_pattern: bool = False


_ALWAYS = (OBSTACLE, OBSTACLE, OBSTACLE)
_OF_ROWS = (OBSTACLE, HARMLESS, HARMLESS)
_OF_PARTITION = (HARMLESS, HARMLESS, OBSTACLE)
_SKIP_REMEDY = f"Give the trigger the clause `{SKIP_TRIGGER}`."
_RETENTION_JOB = ItemKind(
    _OF_ROWS,
    "TimescaleDB drops chunks of {table} after {detail}, even if Tiering has not moved them yet or has moved them back",
    "Call remove_retention_policy() for the table.",
    "TimescaleDB may drop those chunks",
)

_PRESERVED_KINDS = (
    *("own index", "own pg_type", "own pg_attrdef", "own pg_constraint", "own pg_trigger", "own pg_policy"),
    *("own pg_statistic_ext", "uses pg_namespace", "uses pg_class", "uses pg_type", "uses pg_collation", "uses pg_am"),
    *("uses pg_proc", "uses pg_operator", "uses pg_opclass", "relkind r", "persistence p", "generated s"),
    *("option fillfactor", "option toast", "option parallel", "option autovacuum", "option vacuum", "option log"),
    *("typtype b", "typtype c", "typtype d", "typtype e", "typtype m", "typtype r", "inherited constraint"),
    *("uses pg_ts_config", "uses pg_ts_dict"),  # in PostgreSQL 14, by a generated column
)
_TIED_KINDS = (
    *("own sequence", "own pg_rewrite", "own pg_publication_rel", "other pg_rewrite", "other pg_proc"),
    *("other pg_trigger", "other pg_constraint", "other pg_attrdef", "other pg_class", "other pg_type"),
    *("row type", "typed table", "uses pg_extension"),
)

KINDS = {
    **dict.fromkeys(_PRESERVED_KINDS, ItemKind((HARMLESS, HARMLESS, PRESERVED))),
    **dict.fromkeys(_TIED_KINDS, ItemKind(_OF_PARTITION)),
    # What it is
    **dict.fromkeys(("relkind v", "relkind m"), ItemKind(
        _ALWAYS, "{table} is a view", "Tier a table that stores all of its rows itself.")),
    **dict.fromkeys(("relkind f", "uses pg_foreign_server"), ItemKind(
        _ALWAYS, "{table} is a foreign table",
        "Tier a table that stores all of its rows itself. If Tiger Cloud has tiered chunks of a hypertable, call its "
        "`remove_tiering_policy`, then `untier_chunk` for each of them, and then `disable_tiering`.")),
    "citus table": ItemKind(
        _ALWAYS, "{table} is managed by Citus, which keeps its rows in shards",
        "Tier a table that stores all of its rows itself. `undistribute_table` turns a Citus table into one."),
    "relkind p": ItemKind(
        _OF_PARTITION, "it has partitions of its own",
        "Replace it with an ordinary partition, or name it as the `table` of a dataset of its own."),
    "partitioned default": ItemKind(
        _ALWAYS, "the default partition {table} has partitions of its own", "Replace it with an ordinary partition."),
    "persistence u": ItemKind(
        (WARNING, HARMLESS, OBSTACLE), "{table} is unlogged, so a crash can lose rows that were tiered",
        "Make the table LOGGED."),
    "inheriting table": ItemKind(
        _OF_ROWS, "rows of tables that inherit from {name}, such as {table}, would return to {name} itself",
        "Make each of those tables a dataset instead.", "that is acceptable", "inheritance"),
    "wider table": ItemKind(
        _OF_ROWS, "{table} inherits from {name}, and has columns that {name} lacks",
        "Make each inheriting table a dataset instead."),
    "security label": ItemKind(
        _ALWAYS, "the security labels of {name} on {table} do not apply to moved rows",
        "Remove the labels.", "you protect the warm tier and the lake by other means"),
    # Its columns
    "too many columns": ItemKind(
        _ALWAYS, f"{{table}} has {{name}} columns, and at most {COLUMNS_MAX} can be tiered", "Split the table."),
    "confusable columns": ItemKind(
        _ALWAYS, "the column names {name} of {table} differ only in case, so queries cannot tell them apart",
        "Rename one of these columns. Tiering itself uses the name _exact.",
        "no query needs those columns", "column_case"),
    "generated v": ItemKind(
        _ALWAYS, "{table} has virtual generated columns, which cannot be copied: {name}",
        "Make each such column GENERATED ALWAYS AS (…) STORED, or compute it in a view."),
    "own generation": ItemKind(
        _OF_PARTITION, "the partition generates its column {name} with a different expression than the "
        "partitioned table",
        "Give both the same expression."),
    "large object": ItemKind(
        _ALWAYS, "column {name} of {table} can refer to large objects, which vacuumlo deletes once their rows "
        "are moved",
        "Store the contents in a bytea column, with lo_get().", "its values are not large objects"),
    "oid": ItemKind(
        (WARNING, WARNING, WARNING), "column {name} of {table} has OIDs, so moves pause once there are large objects",
        "Store contents as bytea.", "its values are not large objects"),
    "catalog reference": ItemKind(
        _ALWAYS, "column {name} of {table} has {detail} values, which cannot be moved back once the objects "
        "that they refer to have changed",
        "Change the column's type to text.", "those objects are never dropped, renamed or overloaded"),
    "type without input": ItemKind(
        _ALWAYS, "column {name} of {table} has {detail} values, which PostgreSQL cannot read back",
        "Change the column's type to text."),
    "rounded text": ItemKind(
        _ALWAYS, "column {name} of {table} has {detail} values, whose coordinates are rounded to 15 "
        "decimal places when they are moved",
        "Change the column's type to geometry.", "that is acceptable"),
    "unvalidated domain": ItemKind(
        _ALWAYS, "the domain {detail} in column {name} of {table} has a NOT VALID constraint, which values may fail",
        "Validate the constraint with ALTER DOMAIN, or drop it.", "all values satisfy the constraint"),
    # What acts on rows that leave or return
    "unvalidated constraint": ItemKind(
        (OBSTACLE, OBSTACLE, PRESERVED), "the constraint {name} of {table} is NOT VALID, and rows that violate it "
        "cannot be moved back",
        "Run `ALTER TABLE {quoted} VALIDATE CONSTRAINT {detail}`.", "`tiering untier` may withhold such rows"),
    "write rule": ItemKind(
        _ALWAYS, "the rule {name} rewrites DELETE or INSERT on {table}", "Replace the rule with a trigger."),
    "delete trigger": ItemKind(
        _OF_ROWS, "the trigger {name} on {table} fires for rows that are moved out, as if they were deleted",
        _SKIP_REMEDY, "that is acceptable"),
    "insert trigger": ItemKind(
        (OBSTACLE, HARMLESS, PRESERVED), "the trigger {name} on {table} would fire for rows that are moved back, as "
        "if they were new, and Tiering's role cannot disable it",
        _SKIP_REMEDY, "that is acceptable"),
    "exclusion constraint": ItemKind(
        (OBSTACLE, OBSTACLE, PRESERVED), "the constraint {name} of {table} would let a new row overlap a moved row",
        "Leave this table out of the policy.", "new rows never overlap rows that are old enough to move"),
    # What depends on it. Between ordinary tables, the policy's families decide on a foreign key (rows/obstacles.py).
    "foreign key": ItemKind(
        (HARMLESS, OBSTACLE, OBSTACLE), "foreign keys refer to {table}, whose rows will move to other tiers: {name}",
        "Drop the constraints; their columns can stay."),
    "view": ItemKind(_OF_PARTITION, "views read it directly: {name}",
        "Change those views to read the partitioned table."),
    "other pg_policy": ItemKind(
        _ALWAYS, "the {name} reads {table}, and will not find rows that have been moved",
        "Let the policy read another table.",
        "the policy grants no more access without those rows, and refers to no individual partition"),
    # TimescaleDB's jobs
    "long refresh": ItemKind(
        _OF_ROWS, "the continuous aggregate {name} refreshes ranges older than {detail}, and can lose its "
        "results for rows that are moved",
        "Give its refresh policy a start_offset of at most {detail}.", "losing those results is acceptable"),
    "manual refresh": ItemKind(
        _OF_ROWS, "the continuous aggregate {name} has no refresh policy, and a manual refresh can lose its "
        "results for moved rows",
        "Give it a refresh policy with a start_offset of at most {detail}.", "you never refresh an older range"),
    "retention job": _RETENTION_JOB,
    # Pausing moves that are ahead of the job would hand their rows to it.
    "late retention job": replace(_RETENTION_JOB, verdicts=(DOUBT, HARMLESS, HARMLESS)),
    # Replication
    "subscription": ItemKind(
        _ALWAYS, "the subscription {name} writes to {table}, and its updates and deletes would miss moved rows",
        "Tier the publisher's table instead.", "the publisher never changes or deletes rows old enough to move"),
    "partition subscription": ItemKind(
        _OF_PARTITION, "the subscription {name} writes to the partition by name, and would stop without it",
        "While nothing is being written, set publish_via_partition_root on the publication, and refresh the "
        "subscription with copy_data = false."),
    "published deletes": ItemKind(
        _OF_ROWS, "subscribers of the publication {name} will delete the rows that are moved out of {table}",
        "To let them keep the rows, follow docs/reference/tables.md#subscribers-that-keep-rows.",
        "the subscribers may delete those rows"),
    "published inserts": ItemKind(
        _OF_ROWS, "subscribers of the publication {name} keep rows that are moved out of {table}, and stop "
        "replicating when those rows are inserted again",
        "Give each subscriber the trigger from docs/reference/tables.md#subscribers-that-keep-rows.",
        "all subscribers accept a row twice", "{name}/inserts"),
    "logical slot": ItemKind(
        _OF_ROWS, "the replication slot {name} ({detail}) reports the rows that are moved out of {table} as deleted",
        "Make the slot's consumer ignore those deletes and Tiering's schemas, and accept a row again when the "
        "row is moved back.",
        "the consumer does that, or may delete the rows", accepts_pattern=True),
    # Roles
    "hidden slots": ItemKind(
        _OF_ROWS, "the role {name} cannot see whether a replication slot reads {table}",
        "Run `GRANT SELECT ON pg_replication_slots TO {name}`.", "no slot reads the table", "slots", is_of_role=True),
    "hidden lag": ItemKind(
        (WARNING, HARMLESS, HARMLESS),
        "the role {name} cannot see replica lag, so moves from {table} do not wait for replicas",
        "Run `GRANT pg_read_all_stats TO {name}`.", is_of_role=True),
    "hidden rows": ItemKind(
        (OBSTACLE, HARMLESS, OBSTACLE), "row-level security on {table} hides rows from the role {name}",
        "Run `ALTER ROLE {name} BYPASSRLS`.", is_of_role=True),
    "hidden operators": ItemKind(
        _ALWAYS, "the operators for the key column {name} of {table} are in {detail}, outside the search_path",
        "Give Tiering's role USAGE on that schema, and let only the database's owner own it and create in it.",
        is_of_role=True),
    "missing privileges": ItemKind(
        _OF_ROWS, "the role {name} lacks {detail} on {table}", "Run `GRANT {detail} ON {quoted} TO {name}`.",
        is_of_role=True),
    "other owner": ItemKind(
        (HARMLESS, OBSTACLE, OBSTACLE), "{table} belongs to another role, and only its owner can detach a partition",
        "Run `GRANT {detail} TO {name}`, or change the owner.", is_of_role=True),
    "privilege to return": ItemKind(
        _OF_PARTITION, "the role {name} lacks {detail}, which is needed to move the partition back",
        "Run `GRANT {detail} TO {name}`.",
        "you grant that before `tiering untier`", "{detail}", is_of_role=True),
    "other statistics": ItemKind(
        _OF_PARTITION, "its extended statistics {name} belong to another role",
        "Make the table's owner the owner of those statistics.",
        is_of_role=True),
    "other grantor": ItemKind(
        _OF_PARTITION, "{name} has granted privileges on it, which only that role could grant again",
        "Revoke those privileges, and grant them again as the table's owner."),
}  # fmt: skip

_UNKNOWN_KIND = ItemKind(
    _ALWAYS,
    "{table} has something that is not known to be safe to tier: {name} ({kind})",
    "Remove it.",
    "a move and `tiering untier` on a copy of the database leave it intact",
    "{kind}",
)


def list_silent_kinds(part: TablePart) -> list[str]:
    """List the kinds of database object that do not affect moving this kind of table, and so are not reported."""
    return [name for name, kind in KINDS.items() if kind.verdicts[part] in (PRESERVED, HARMLESS)]


def evaluate_items(
    dataset: Dataset, items: Iterable[InventoryItem], part: TablePart, *, is_installed: bool
) -> list[Obstacle]:
    """Turn a table's triggers, constraints and other objects into a list of problems for moving it, blocking ones
    first.

    Problems that the dataset's `acknowledge` setting lists are left out.
    """
    obstacles: dict[tuple[ItemKind, str, str], Obstacle] = {}
    for item in items:
        kind = KINDS.get(item.kind, _UNKNOWN_KIND)
        verdict = kind.verdicts[part]
        if verdict in (PRESERVED, HARMLESS):
            continue
        fields = asdict(item)
        cause = kind.cause.format_map(fields)
        remedy = kind.remedy.format_map(fields)
        token = kind.token.format_map(fields) if kind.safe_if else ""
        if token:
            remedy += (
                f" If {kind.safe_if}, add `acknowledge: [{_quote_for_yaml(token)}]` to the dataset {dataset.name}."
            )
        if kind.accepts_pattern:
            if any(fnmatchcase(token, pattern) for pattern in dataset.acknowledge):
                continue
            remedy += " If the end of the name changes, write * in its place."
        partition = item.table if part is TablePart.PARTITION else ""
        if partition:
            cause = f"{partition} cannot move, because {cause}"
        is_blocking = verdict is OBSTACLE or (verdict is DOUBT and not is_installed)
        # A trigger is reported once, and not for each partition or chunk that inherits it.
        obstacles.setdefault(
            (kind, token or item.name, partition),
            Obstacle(cause, remedy, is_blocking, token, partition, kind.is_of_role),
        )
    return unacknowledged(dict.fromkeys(obstacles.values()), dataset.acknowledge)


def _quote_for_yaml(name: str) -> str:
    is_plain = re.fullmatch(r"(?!(yes|no|on|off|true|false|null)$)[a-z][a-z0-9_/]*", name)
    return name if is_plain else json.dumps(name, ensure_ascii=False)
