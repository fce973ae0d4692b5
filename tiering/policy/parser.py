"""Parse the text of the policy file into `Policies`, or raise a PolicyError that names the file, key and rule.

Settings that are valid but probably mistakes are reported by lint.py. Neither module checks whether the datasets'
tables exist.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Sequence
from dataclasses import asdict, replace
from dataclasses import fields as fields_of
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import yaml

from tiering.model import (
    ColdRows,
    Dataset,
    Field,
    Form,
    Importance,
    Placement,
    Policies,
    Policy,
    Prices,
    Span,
    StorageClass,
    TimeFormat,
)
from tiering.model.choices import AgeFrom
from tiering.policy import (
    adoption,
    backups,
    gateway,
    move_when,
    recovery,
    regions,
    scaling,
    schedules,
    thresholds,
    trading_names,
    usage,
)
from tiering.policy.budgets import BUDGET_KEYS, RUN_BUDGET_KEY, read_budget, read_run_budget
from tiering.policy.children import read_datasets
from tiering.policy.classes import (
    AGE_FROM,
    check_stages,
    is_age_rule,
    read_age_from,
    read_ages,
    read_classes,
    require_retention,
)
from tiering.policy.field_kinds import FIELD_KINDS
from tiering.policy.key_times import SNOWFLAKE_KEYS, with_key_time
from tiering.policy.obstacles import CHANGE_STREAMS, DEEP_ARCHIVE, SHARDING, TTL_INDEX, UNIQUE_INDEX
from tiering.policy.reader import PolicyKey, read_yaml
from tiering.policy.sources import check_sources, read_collection, read_table
from tiering.policy.spans import is_never_longer, unit_problem
from tiering.policy.suites import read_suite_key
from tiering.policy.tenants import read_tenant_retention
from tiering.policy.traits import dataset_traits
from tiering.upgrade.readers.retired_keys import convert_late, convert_retired_keys

STORES = ("postgresql", "mongodb", "s3")
STATES = ("moves", "state", "declared")
_READERS = {
    adoption.SECTION: adoption.read_rules,
    backups.SECTION: backups.read_strategy,
    gateway.SECTION: gateway.read_gateway,
    recovery.SECTION: recovery.read_objectives,
    scaling.SECTION: scaling.read_scaling,
    schedules.SECTION: schedules.read_schedules,
    thresholds.SECTION: thresholds.read_thresholds,
}
"""Sections that are validated here but are not part of `Policies`."""

SECTIONS = ("datasets", "sweep", "prices", "placement", usage.CACHE, *_READERS, regions.SECTION)
PRICED_PLACES = ("hot", "warm", *StorageClass)
SWEEP_DEFAULTS = {"undo_window": "1d", "grace": "1d", "restore_window": "35d"}
ROUTES = ("auto", "batches", "prefer_in_place")
REQUIRED_KEYS = ("class", "time_column", "key", "unit")
OPTIONAL_KEYS = (
    *("parent", "acknowledge", "replica_lag_seconds", "append_only", "history_schema", "tenant_retention", "route"),
    *("hot", "warm", "fingerprint", "suite", "sort", "overrides", "state"),
    *("time_format", "time_zone", *SNOWFLAKE_KEYS, "schema", "index", "table", "collection"),
    *("fields", "subject", "lock", "importance", "storage", "prefix", "wait_for_backup", "late", "cold_rows"),
    *(move_when.KEY, AGE_FROM, "guard_constraints", "cascade"),
)

NAME_LENGTH_MAX = 40
"""PostgreSQL truncates identifiers at 63 bytes, and partition and stage names add up to 23 to a dataset's name."""

_DATASET_NAME = re.compile(r"[a-z][a-z0-9_]*")
_COLUMN_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,62}")
_DEPTH_MAX = 6
_FILTER_DEPTH_MAX = 20
"""The limit within `move_when`, because each `$or` or `$and` of a MongoDB filter takes two levels."""


def parse_policies(text: str, file: str) -> Policies:
    """Parse and validate a whole policy file. `file` is used only in error messages.

    Raises:
        PolicyError: the first violation, with its file, key path and remedy.
    """
    at = PolicyKey(file)
    document = _load_yaml(text, at)
    if not isinstance(document, dict):
        raise at.error(
            "the file must be a mapping of data classes and sections",
            "For an example of a policy file, see docs/reference/policies.md#your-own-policy.",
        )
    document = convert_retired_keys(document)
    classes = read_classes(document, SECTIONS, at)
    if document.get(usage.CACHE) is not None:
        (at / usage.CACHE).read_choice(document[usage.CACHE], (usage.REDIS, "none"), "cache")
    datasets = document.get("datasets") or {}
    if not isinstance(datasets, dict):
        raise (at / "datasets").error("the value must be a mapping of dataset names to their settings")
    for section, read in _READERS.items():
        if section in document:
            read(document[section], at / section)
    region_policy = regions.read_regions(document["regions"], at / "regions") if "regions" in document else None
    sweep = (at / "sweep").read_mapping(document.get("sweep") or {}, [*SWEEP_DEFAULTS, *BUDGET_KEYS, RUN_BUDGET_KEY])
    windows = {
        name: (at / "sweep" / name).read_span(sweep.get(name, default)) for name, default in SWEEP_DEFAULTS.items()
    }
    age_from = None
    if AGE_FROM in document and is_age_rule(AGE_FROM, document[AGE_FROM]):
        age_from = read_age_from(document[AGE_FROM], at / AGE_FROM)

    def read_dataset(name: Any, body: Any) -> Dataset:
        dataset = _read_dataset(name, body, classes, at / "datasets" / name)
        return _with_inherited_keys(dataset, body, document[dataset.policy.name], age_from, at)

    policies = Policies(
        classes=tuple(classes.values()),
        datasets=read_datasets(datasets, read_dataset, at / "datasets"),
        undo_window=windows["undo_window"],
        grace=windows["grace"],
        version="",
        prices=_read_prices(document.get("prices") or {}, at / "prices"),
        placement=_read_placement(document.get("placement") or {}, at / "placement"),
        regions=region_policy,
        file=file,
        restore_window=windows["restore_window"],
        long_term_window=backups.read_long_term_window(document, at),
        backup_window=backups.read_backup_window(document, at),
        budget=read_budget(sweep, at / "sweep"),
        run_budget_bytes=read_run_budget(sweep, at / "sweep"),
        age_from=age_from,
    )
    check_sources(policies.datasets, at / "datasets")
    return replace(policies, version=_hash_policies(policies))


def _read_dataset(name: object, body: object, classes: dict[str, Policy], at: PolicyKey) -> Dataset:
    if not isinstance(name, str) or not _DATASET_NAME.fullmatch(name) or len(name) > NAME_LENGTH_MAX:
        raise at.error(
            f"the dataset name is not valid. Use up to {NAME_LENGTH_MAX} characters from a-z, 0-9 and _, starting "
            "with a letter"
        )
    fields = at.read_mapping(body, (*REQUIRED_KEYS, *OPTIONAL_KEYS))
    if append_only := _read_append_only(fields, at):
        fields = {**fields, "key": [fields.get("time_column")]}
    for key in REQUIRED_KEYS:
        if fields.get(key) is None:
            hint = f"Every dataset needs {', '.join(REQUIRED_KEYS)}."
            if key == "key" and "table" in fields:
                hint += " For a table that has no key, write `append_only: true`."
            raise (at / key).error("this required key is missing", hint)
    policy = classes[(at / "class").read_choice(fields["class"], classes, "data class")]
    policy = _with_overrides(policy, fields, at, expires=dataset_traits(name, fields.get("key")).expires)
    suite, suite_file = read_suite_key(fields.get("suite", "default"), at / "suite")
    store = "mongodb" if "collection" in fields else STORES[0]
    fields = _with_time_path(fields)
    dataset = Dataset(
        name=name,
        policy=policy,
        hot=(at / "hot").read_choice(fields.get("hot", store), STORES, "store"),
        warm=(at / "warm").read_choice(fields.get("warm", store), STORES, "store"),
        time_column=_read_column(fields["time_column"], at / "time_column"),
        time_format=TimeFormat(
            (at / "time_format").read_choice(fields.get("time_format", "date"), [*TimeFormat], "format")
        ),
        time_zone=_read_zone(fields["time_zone"], at / "time_zone") if "time_zone" in fields else "",
        key=_read_columns(fields["key"], at / "key"),
        unit=_read_unit(fields["unit"], at / "unit"),
        fingerprint=_read_columns(fields.get("fingerprint") or [], at / "fingerprint"),
        suite=suite,
        suite_file=suite_file,
        sort=_read_columns(fields.get("sort") or [], at / "sort"),
        state=(at / "state").read_choice(fields.get("state", "moves"), STATES, "state"),
        fields=_read_fields(fields.get("fields") or {}, at / "fields"),
        subject=_read_column(fields["subject"], at / "subject") if fields.get("subject") else "",
        lock=_read_flag(fields.get("lock", False), at / "lock"),
        importance=Importance(
            (at / "importance").read_choice(fields.get("importance", "important"), [*Importance], "value")
        ),
        storage=_read_storage(fields.get("storage") or {}, policy, at / "storage"),
        prefix=_read_prefix(fields.get("prefix") or "", at / "prefix"),
        wait_for_backup=_read_flag(fields.get("wait_for_backup", False), at / "wait_for_backup"),
        schema=_read_schema_path(fields["schema"], at / "schema") if "schema" in fields else "",
        table=read_table(fields["table"], at / "table") if "table" in fields else "",
        collection=read_collection(fields["collection"], at / "collection") if "collection" in fields else "",
        append_only=append_only,
        time_path=str(fields.get("time_path", "")),
        history_schema=_read_history_schema(fields, at / "history_schema"),
        route=_read_route(fields, at / "route"),
    )
    dataset = _with_guards(dataset, fields, at)
    dataset = replace(
        dataset,
        late=_read_late(fields, dataset, at / "late"),
        cold_rows=_read_cold_rows(fields, dataset, at / "cold_rows"),
    )
    if dataset.hot == "mongodb" and dataset.key == ("_id",):
        dataset = replace(dataset, key=(dataset.time_column, "_id"))  # the order of a lake file
    dataset = _with_row_keys(_with_acknowledgements(dataset, fields, at / "acknowledge"), fields, at)
    dataset = with_key_time(dataset, fields, at)
    _check_form(dataset, at)
    if "tenant_retention" in fields:
        rule = read_tenant_retention(fields["tenant_retention"], dataset, at / "tenant_retention")
        dataset = replace(dataset, tenant_retention=rule)
    return replace(dataset, index=_read_index(fields.get("index"), dataset, at / "index"))


def _with_inherited_keys(
    dataset: Dataset, fields: dict[str, Any], class_body: object, age_from: AgeFrom | None, file: PolicyKey
) -> Dataset:
    """Return the dataset with its `age_from` and `move_when`, which it may get from its class or from the top level."""
    at = file / "datasets" / dataset.name
    class_fields = class_body if isinstance(class_body, dict) else {}
    for source in (class_fields, fields):
        if AGE_FROM in source:
            age_from = read_age_from(source[AGE_FROM], at / AGE_FROM)
    condition = ""
    if move_when.KEY in fields:
        condition = move_when.read_move_when(fields[move_when.KEY], dataset, at / move_when.KEY)
    elif move_when.KEY in class_fields and "parent" not in fields:
        class_at = file / dataset.policy.name / move_when.KEY
        condition = move_when.inherit_move_when(class_fields[move_when.KEY], dataset, class_at)
    return replace(dataset, age_from=age_from, move_when=condition)


def _with_overrides(data_class: Policy, fields: dict[str, Any], at: PolicyKey, *, expires: bool) -> Policy:
    overrides = fields.get("overrides") or {}
    policy = replace(data_class, **read_ages(overrides, at / "overrides"))  # type: ignore[arg-type]
    if expires and data_class.retention:
        require_retention(policy, overrides, at / "overrides")
    if expires and policy.retention is None and fields.get("lock") is True:
        hint = "Write a long retention, such as 100y, or remove `lock`. Nobody can shorten a lock."
        raise (at / "lock").error("an object lock needs an end date, and the retention is `never`", hint)
    check_stages(policy, at / "overrides", expires=expires)
    return policy


def _with_time_path(fields: dict[str, Any]) -> dict[str, Any]:
    """Derive a time column name for documents whose time field is not a usable column name.

    For example, the path `meta.at` becomes `meta_at`, and `_id` becomes `_id_time`.
    """
    path = fields["time_column"]
    if usage.hot_store(fields) != usage.MONGODB or not isinstance(path, str):
        return fields
    if path == "_id":
        return {"time_format": TimeFormat.OBJECT_ID, **fields, "time_column": "_id_time", "time_path": path}
    if "." not in path or not all(map(_COLUMN_NAME.fullmatch, path.split("."))):
        return fields
    column = path.replace(".", "_")
    key = fields["key"]
    if isinstance(key, list):
        key = [column if name == path else name for name in key]
    return {**fields, "time_column": column, "time_path": path, "key": key}


def _read_late(fields: dict[str, Any], dataset: Dataset, at: PolicyKey) -> str:
    if dataset.hot == "mongodb":
        return at.read_choice(convert_late(fields.get("late", "refuse")), ("refuse", "accept", "replace"), "value")
    default = "refuse" if dataset.hot == "postgresql" and dataset.guard_constraints else "replace"
    return at.read_choice(fields.get("late", default), ("replace", "keep", "refuse"), "value")


def _with_guards(dataset: Dataset, fields: dict[str, Any], at: PolicyKey) -> Dataset:
    is_guarded = _read_flag(fields.get("guard_constraints", True), at / "guard_constraints")
    cascade = _read_columns(fields.get("cascade") or [], at / "cascade")
    for name in sorted(fields.keys() & {"guard_constraints", "cascade"}):
        if dataset.hot != "postgresql":
            raise (at / name).error("this key applies only to a table", "Remove the key from the policy file.")
    if cascade and not is_guarded:
        raise (at / "cascade").error("this key needs the guards", "Remove either `cascade` or `guard_constraints`.")
    return replace(dataset, guard_constraints=is_guarded, cascade=cascade)


def _read_cold_rows(fields: dict[str, Any], dataset: Dataset, at: PolicyKey) -> ColdRows:
    default = ColdRows.ERROR if dataset.hot == "postgresql" else ColdRows.OMIT  # only a table has a view
    return ColdRows(at.read_choice(fields.get("cold_rows", default), [*ColdRows], "value"))


def _read_route(fields: dict[str, Any], at: PolicyKey) -> str:
    if "route" in fields and "table" not in fields:
        raise at.error("this key applies only to a dataset with `table`", "Remove the key from the policy file.")
    return at.read_choice(fields.get("route", "auto"), ROUTES, "value")


def _read_history_schema(fields: dict[str, Any], at: PolicyKey) -> str:
    if "history_schema" in fields and fields.get("cold_rows") != ColdRows.READ:
        raise at.error("this key applies only with `cold_rows: read`", "Remove the key from the policy file.")
    name = fields.get("history_schema", "history")
    if not isinstance(name, str) or not _COLUMN_NAME.fullmatch(name):
        raise at.error(f"{name!r} is not the name of a schema", "Use letters, digits and underscores.")
    return name


def _read_append_only(fields: dict[str, Any], at: PolicyKey) -> bool:
    if not _read_flag(fields.get("append_only", False), at / "append_only"):
        return False
    if "table" not in fields:
        raise (at / "append_only").error(
            "this key applies only to a dataset with `table`", "Remove `append_only`, and write a `key`."
        )
    for name in sorted(fields.keys() & ({"key"} if "parent" in fields else {"key", "late"})):  # a child inherits `late`
        raise (at / name).error(
            "this setting cannot be combined with `append_only`, because an append-only table has no key",
            f"Remove either `{name}` or `append_only`.",
        )
    return True


def _with_acknowledgements(dataset: Dataset, fields: dict[str, Any], at: PolicyKey) -> Dataset:
    names = fields.get("acknowledge") or []
    if not isinstance(names, list) or not all(isinstance(name, str) and name for name in names):
        raise at.error("the value must be a list of names. Copy the names from the warnings of `tiering doctor`")
    if dataset.hot == "mongodb":
        for name in names:
            if not name.startswith((TTL_INDEX, UNIQUE_INDEX)):
                choices = CHANGE_STREAMS, SHARDING, DEEP_ARCHIVE, f"{TTL_INDEX}NAME", f"{UNIQUE_INDEX}NAME"
                at.read_choice(name, choices, "obstacle")
    elif "acknowledge" in fields and dataset.form is not Form.TABLE:
        raise at.error("this key applies only to tables and documents", "Remove the key from the policy file.")
    return replace(dataset, acknowledge=tuple(names))


def _with_row_keys(dataset: Dataset, fields: dict[str, Any], at: PolicyKey) -> Dataset:
    """Return the dataset with its `replica_lag_seconds` setting, and with the time column added to its key.

    The time column is added only for an application's existing table whose key lacks that column. Across tiers, the
    rows of such a table are identified by both key and time.
    """
    if dataset.hot not in ("postgresql", "mongodb") and "replica_lag_seconds" in fields:
        raise (at / "replica_lag_seconds").error(
            "this key applies only to a dataset in PostgreSQL or MongoDB", "Remove the key from the policy file."
        )
    if dataset.table and dataset.key and dataset.time_column not in dataset.key:
        dataset = replace(dataset, table_key=dataset.key, key=(*dataset.key, dataset.time_column))
    lag = _read_amount(fields.get("replica_lag_seconds", dataset.replica_lag_seconds), at / "replica_lag_seconds")
    return replace(dataset, replica_lag_seconds=lag)


def _check_form(dataset: Dataset, at: PolicyKey) -> None:
    """Raise PolicyError if a dataset's settings contradict each other, or do not apply to its kind: table, documents or
    files.
    """
    if dataset.time_column not in dataset.key:
        hint = (
            "Add the time column to `key`. A partitioned table can enforce a unique key only if the key includes the "
            "partition column."
        )
        hint += " For an ordinary table, add `table:` with the table's name instead."
        raise (at / "key").error(f"the key lacks the time column {dataset.time_column!r}", hint)
    if dataset.hot != dataset.warm:
        raise (at / "warm").error("hot and warm must be the same kind of store", f"Write {dataset.hot} for both.")
    if dataset.hot == "mongodb":
        if "_id" not in dataset.key:
            raise (at / "key").error("the key of documents must include _id", f"Write [{dataset.time_column}, _id].")
        if dataset.policy.compression:
            raise (at / "overrides").error(
                "documents are not compressed in the warm tier",
                "To turn compression off for this dataset, write `compression: –` under `overrides`.",
            )
    elif dataset.fields:
        raise (at / "fields").error(
            "only a dataset of MongoDB documents can declare fields",
            "Remove `fields`. A table's columns are read from PostgreSQL.",
        )
    elif dataset.time_format in (TimeFormat.ISO, TimeFormat.OBJECT_ID) or (
        dataset.hot == "s3" and dataset.time_format is not TimeFormat.DATE
    ):
        hint = (
            "Remove or change `time_format`. A table's time column must be a timestamp, a date, an epoch number or a "
            "time-ordered key."
        )
        raise (at / "time_format").error("this time format is not available for this kind of dataset", hint)
    if dataset.hot == "postgresql":
        if dataset.time_zone and dataset.time_format is not TimeFormat.DATE:
            raise (at / "time_zone").error("this key does not apply to epoch numbers or keys", "Remove time_zone.")
    elif dataset.time_zone and dataset.time_format is not TimeFormat.ISO:
        raise (at / "time_zone").error(
            "this key applies only to ISO text, that is, to times that are stored as ISO 8601 strings",
            "Write time_format: iso, or remove time_zone.",
        )
    if dataset.late != "replace" and dataset.hot == "s3":
        raise (at / "late").error(
            "this key applies only to tables and collections",
            "Remove `late`. A file that is written again always replaces the older file.",
        )
    if dataset.cold_rows is not ColdRows.OMIT and dataset.hot != "postgresql":
        raise (at / "cold_rows").error(
            "this key configures the view of a PostgreSQL table, and this dataset is not a table",
            "Remove the key from the policy file.",
        )
    if dataset.schema and dataset.hot != "postgresql":
        raise (at / "schema").error(
            "only tables have a schema file, and this dataset is not a PostgreSQL table",
            "Remove the key from the policy file.",
        )
    if (dataset.hot == "s3") != bool(dataset.prefix):
        raise (at / "prefix").error(
            "a prefix is required for files datasets (`hot: s3`), and is not allowed for other datasets",
            "For a dataset of files, write a prefix such as files/charts/. Otherwise remove the key.",
        )
    names = {field.name for field in dataset.fields}
    if dataset.hot == "mongodb" and dataset.subject and dataset.subject not in names:
        raise (at / "subject").error(
            f"{dataset.subject!r} is not among the declared fields",
            "Declare the field under `fields`, with the type text.",
        )
    if names & {"_id", "_raw", dataset.time_column}:
        raise (at / "fields").error(
            f"_id, _raw and {dataset.time_column} are always included and cannot be declared. Remove them from `fields`"
        )


def _read_fields(value: object, at: PolicyKey) -> tuple[Field, ...]:
    """Parse a MongoDB dataset's `fields` setting, in which each entry is `name: type` or `name: {path: a.b, type:
    text}`.
    """
    if not isinstance(value, dict):
        raise at.error("the value must be a mapping of column names to types")
    fields = []
    for name, body in value.items():
        entry = (at / name).read_mapping(body, ("path", "type")) if isinstance(body, dict) else {"type": body}
        path = entry.get("path", name)
        if not isinstance(path, str) or not all(path.split(".")):
            raise (at / name / "path").error(f"{path!r} is not a field path", "Use dot notation, such as author.id.")
        kind = FIELD_KINDS[(at / name).read_choice(entry.get("type"), FIELD_KINDS, "type")]
        fields.append(Field(_read_column(name, at / name), path, kind))
    return tuple(fields)


def _read_schema_path(value: object, at: PolicyKey) -> str:
    if not isinstance(value, str) or not value.lower().endswith(".sql") or not value.isprintable():
        raise at.error(f"{value!r} is not the path of an SQL file", "Write, for example, schema/readings.sql.")
    return value


def _read_index(value: object, dataset: Dataset, at: PolicyKey) -> tuple[str, ...]:
    field_names = [field.name for field in dataset.fields]
    if value is None:
        return tuple(name for name in field_names if name in trading_names.INDEX_DEFAULT)
    if dataset.hot != "mongodb":
        raise at.error("this key applies only to documents", "Create a table's indexes on the hot table.")
    return tuple(at.read_choice(name, field_names, "declared field") for name in _read_columns(value, at))


def _read_storage(value: object, policy: Policy, at: PolicyKey) -> tuple[tuple[StorageClass, Span], ...]:
    """Parse a dataset's `storage` setting: the age at which its S3 objects move to each cheaper storage class.

    The ages must increase from class to class, and must not exceed the retention period.
    """
    order = list(StorageClass)
    classes = [
        (StorageClass(name), (at / name).read_span(age)) for name, age in at.read_mapping(value, order[1:]).items()
    ]
    stages = [*classes, (None, policy.retention)] if policy.retention else classes
    for (warmer_class, early_age), (colder_class, late_age) in zip(stages, stages[1:], strict=False):
        is_colder = (
            colder_class is None or warmer_class is None or order.index(warmer_class) < order.index(colder_class)
        )
        if not (is_colder and is_never_longer(early_age, late_age)):
            raise at.error(
                f"the stages are out of order: {colder_class or 'retention'} ({late_age}) cannot follow "
                f"{warmer_class} ({early_age}). Colder storage classes need greater ages, and no age may "
                "exceed the retention"
            )
    return tuple(classes)


def _read_prefix(value: object, at: PolicyKey) -> str:
    if not isinstance(value, str) or (value and (not value.endswith("/") or value.startswith("/"))):
        raise at.error(
            f"{value!r} is not a valid prefix",
            "Write a prefix that ends with a slash and does not start with one, such as files/charts/.",
        )
    if value.split("/")[0] in ("lake", "iceberg"):
        raise at.error("the prefixes lake/ and iceberg/ are reserved for the lake. Choose another prefix")
    return value


def _read_zone(value: object, at: PolicyKey) -> str:
    try:
        if isinstance(value, str) and value != "localtime":  # which differs from machine to machine
            return ZoneInfo(value).key
    except ZoneInfoNotFoundError, ValueError, OSError:
        pass
    raise at.error(f"{value!r} is not a time zone", "Write an IANA name, for example UTC or Asia/Shanghai.")


def _read_flag(value: object, at: PolicyKey) -> bool:
    if not isinstance(value, bool):
        raise at.error("the value must be true or false")
    return value


def _read_amount(value: object, at: PolicyKey) -> float:
    return at.read_number(value, lambda n: 0 <= n < 1e9, "amount", "Write a number that is not negative.")


def _read_prices(value: object, at: PolicyKey) -> Prices:
    keys = ("currency", "gib_month", "put_thousand", "get_thousand", "download_gib", "retrieval_gib", "minimum_days")
    body = at.read_mapping(value, keys)
    colder_classes = [name for name in StorageClass if name is not StorageClass.STANDARD]

    def read_amounts(key: str, names: Sequence[str]) -> tuple[tuple[str, float], ...]:
        amounts = (at / key).read_mapping({} if body.get(key) is None else body[key], names)
        return tuple((name, _read_amount(amount, at / key / name)) for name, amount in amounts.items())

    return Prices(
        gib_month=read_amounts("gib_month", PRICED_PLACES) if body.get("gib_month") else (),
        download_gib=read_amounts("download_gib", ("lake", "backups")),
        retrieval_gib=read_amounts("retrieval_gib", colder_classes),
        minimum_days=read_amounts("minimum_days", colder_classes),
        put_thousand=_read_amount(body.get("put_thousand", 0), at / "put_thousand"),
        get_thousand=_read_amount(body.get("get_thousand", 0), at / "get_thousand"),
        currency=str(body.get("currency", "USD")),
    )


def _read_placement(value: object, at: PolicyKey) -> Placement:
    body = at.read_mapping(value, ("shift_max", "residency"))
    shift = _read_amount(body.get("shift_max", Placement().shift_max), at / "shift_max")
    if shift >= 1:
        raise (at / "shift_max").error(
            "the value must be below 1",
            "Write a fraction. For example, 0.5 lets Tiering change the age at which data moves by up to half.",
        )
    return Placement(shift, (at / "residency").read_span(body.get("residency", "1d")))


def _read_unit(value: object, at: PolicyKey) -> Span:
    unit = at.read_span(value)
    if problem := unit_problem(unit):
        raise at.error(problem)
    return unit


def _read_columns(value: object, at: PolicyKey) -> tuple[str, ...]:
    if not isinstance(value, list):
        raise at.error("the value must be a list of column names")
    names = tuple(_read_column(item, at / index) for index, item in enumerate(value))
    if len(set(names)) != len(names):
        raise at.error("the list contains a column twice. Remove the duplicate")
    return names


def _read_column(value: object, at: PolicyKey) -> str:
    if not isinstance(value, str) or not _COLUMN_NAME.fullmatch(value):
        raise at.error(f"{value!r} is not a column name: use up to 63 letters, digits and _")
    return value


def _load_yaml(text: str, at: PolicyKey) -> object:
    """Load the YAML after checking its nodes, because the loader silently keeps the last of two duplicate keys."""

    def check(root: yaml.Node | None) -> None:
        if root is None:
            raise at.error("the file is empty", "Start from the policies.yaml that ships with this project.")
        _check_node(root, at, 0)

    try:
        return read_yaml(text, check)
    except yaml.MarkedYAMLError as exc:
        line = f" in line {exc.problem_mark.line + 1}" if exc.problem_mark else ""
        raise at.error(f"the file is not YAML{line}: {exc.problem}") from None
    except RecursionError:
        raise at.error(f"the YAML is nested too deeply. Use at most {_DEPTH_MAX} levels") from None
    except (yaml.YAMLError, ValueError) as exc:
        raise at.error(f"the file is not YAML: {exc}") from None


def _check_node(node: yaml.Node, at: PolicyKey, depth: int, depth_max: int = _DEPTH_MAX) -> None:
    if depth > depth_max:
        raise at.error(f"the YAML is nested too deeply. Use at most {depth_max} levels")
    if isinstance(node, yaml.ScalarNode) and node.tag.endswith(":timestamp"):
        if not re.search(r"(Z|[+-]\d\d?(:?\d\d)?)$", node.value[10:].strip()):
            raise at.error(f"timestamp {node.value} has no time zone", f"Write {node.value[:10]}T00:00:00Z.")
    elif isinstance(node, yaml.SequenceNode):
        for index, item in enumerate(node.value):
            _check_node(item, at / index, depth + 1, depth_max)
    elif isinstance(node, yaml.MappingNode):
        keys: set[str] = set()
        for key, value in node.value:
            if not isinstance(key, yaml.ScalarNode):
                raise at.error(
                    f"a key in line {key.start_mark.line + 1} is not a scalar. Use a plain name as the key, not a "
                    "list or a mapping"
                )
            if key.value in keys:
                raise (at / key.value).error(
                    f"the file has a duplicate key in line {key.start_mark.line + 1}", "Remove one of the two entries."
                )
            keys.add(key.value)
            _check_node(
                value, at / key.value, depth + 1, _FILTER_DEPTH_MAX if key.value == move_when.KEY else depth_max
            )


def _hash_policies(policies: Policies) -> str:
    """Compute the policy's version: a hash of the parsed settings, unaffected by comments, order and spelling (6m or
    6mo).
    """
    content = {
        "classes": sorted((asdict(item) for item in policies.classes), key=lambda item: item["name"]),
        "datasets": sorted(map(_versioned_fields, policies.datasets), key=lambda item: item["name"]),
        "sweep": [asdict(policies.undo_window), asdict(policies.grace)],
        "placement": asdict(policies.placement),
    }
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()


def _versioned_fields(dataset: Dataset) -> dict[str, Any]:
    """Return the fields of a dataset that go into the policy's version hash.

    Optional fields are omitted while they have their default, so that adding one invalidates no saved plan.
    """
    names = [field.name for field in fields_of(Dataset)]
    newer_fields = fields_of(Dataset)[names.index("wait_for_backup") + 1 :]
    ignored_names = {field.name for field in newer_fields if getattr(dataset, field.name) == field.default}
    ignored_names.add("suite_file")  # differs between copies of one policy file; `suite` has the path as written
    ignored_names |= {"schema", "index"}  # they affect no move
    ignored_names |= {"late"} if dataset.late == "refuse" else set()  # the default of a table or a collection
    ignored_names |= {"cold_rows"} if dataset.cold_rows is ColdRows.OMIT else set()  # the value of every collection
    ignored_names |= {"parent", "children"}  # each has its own entry, and a child's time column names its root
    return {name: value for name, value in asdict(dataset).items() if name not in ignored_names}
