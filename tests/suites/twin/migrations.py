"""Migrations that change values. The owner does only what a message asks for, and the reads then find what is left."""

from __future__ import annotations

import re
import shlex
from contextlib import nullcontext
from dataclasses import dataclass, field

from tests.suites.history.model import require
from tests.suites.history.world import time_of
from tests.suites.twin.columns import TYPES, literal, quoted
from tests.suites.twin.operations import DAYS, OLD_DAYS

CASTS = {"json": "jsonb", "timestamp": "timestamptz", "numeric": "double", "smallint": "integer", "cidr": "inet"}
CASTS |= {"price": "numeric", "bigint": "numeric", "wide_price": "broad", "uuid": "text", "enum": "text"}
REMEDY = re.compile(r"`tiering (convert [^`]*)`")


@dataclass(frozen=True)
class Migration:
    """A migration of both tables.

    Attributes:
        statements: with `<table>` for the table's name.
        expressions: column → its new value, for when a message asks for it. `<old>` is the column that it replaced.
        recent_rows_min: with fewer recent rows, it need not be noticed (docs/reference/changes.md#migrations).
    """

    statements: str
    expressions: dict[str, str] = field(default_factory=dict)
    recent_rows_min: int = 0


def run_migration(pair, change, random):
    """Migrate both tables, and follow the remedy that a query names. Return False if no column suits the change."""
    pair.confirm_values()
    pair.command("install", "--at", time_of(0))
    recent_counts = [pair.count_hot_rows(day) for day in DAYS if day > max(pair.units, default=-1)]
    columns = [column for column in pair.others if change != "cast" or pair.columns[column] in CASTS]
    migration = columns and MIGRATIONS[change](pair, random.choice(columns), random)
    if not migration:
        return False
    pair.report(f"       {migration.statements}")
    # The expression of USING is repeated by `convert`, so it must run with the same settings.
    with pair.world.database_times() if change == "using" else nullcontext():
        pair.change_both(migration.statements, drops_view=change in ("replace", "using", "cast"))
    may_go_unnoticed = sum(recent_counts) < migration.recent_rows_min
    if change == "update":  # it leaves no trace in the catalog
        may_go_unnoticed |= not pair.setup.layout or sum(map(bool, recent_counts)) < 2
        pair.install()
    if change == "rename labels" and "enum" not in pair.columns.values():
        # Moved rows may have the labels in a dropped column. No query reads it, so only doctor asks for a conversion.
        for remedy in list(REMEDY.finditer(pair.world.tiering("doctor", "--json").out))[:1]:
            follow_remedy(pair, remedy[0], {})
    answer = pair.world.tiering("query", f"SELECT * FROM {pair.name}", "--json")
    if REMEDY.search(answer.err):
        pair.counts[f"noticed: {change}"] += 1
        _work_before_remedy(pair, answer.err, random)
        follow_remedy(pair, answer.err, migration.expressions)
    elif pair.units and may_go_unnoticed:
        pair.counts[f"unnoticeable: {change}"] += 1
        for column, expression in migration.expressions.items():
            pair.command("convert", pair.name, "--set", f"{column} = {expression}")
        if change == "truncate":
            pair.command("delete", pair.name, "--where", "symbol IS NOT NULL")
    else:
        require(not answer.code, "a query fails without a remedy", answer.err)
    return True


def _work_before_remedy(pair, message, random):
    """Sometimes let a late row and a scheduled merge, or an untier, come first. No row may be converted twice."""
    chance = random.random()
    if chance < 0.3:
        pair.write("upsert", random.choice(OLD_DAYS), (0, 7), random.randrange(10_000), is_partial=False)
        pair.world.tiering("run", "merge", "--dataset", pair.name, "--at", time_of(OLD_DAYS[-1] + 2))
    elif chance < 0.6 and "--" in REMEDY.search(message)[1]:
        refusal = pair.world.tiering("untier", pair.name)
        require(refusal.code and REMEDY.search(refusal.err), "untier does not wait for a conversion", refusal.err)


def follow_remedy(pair, message, expressions):
    """Run the `tiering convert` of a message, with the migration's expressions. A truncation is meant for all rows."""
    pair.report(f"       {message.strip()}")
    words = shlex.split(REMEDY.search(message)[1].replace("--keep-rows", "--discard-rows"))
    for place, word in enumerate(words):
        column = word.partition(" = ")[0].strip('"')
        if "EXPRESSION" in word and column in expressions:
            old_name = "".join(re.findall(rf"is now ({column}_f\d+)", message)[:1])
            words[place] = word.replace("EXPRESSION", expressions[column].replace("<old>", quoted(old_name)))
        elif "EXPRESSION" in word:
            words[place - 1 : place + 1] = "--keep", column
    pair.counts["units: convert"] += len(pair.command(*words)["units"])


def _next_value(pair, column, random):
    """Return an expression that changes every value, and does so again if it is applied twice."""
    type_ = TYPES[pair.columns[column]]
    texts = type_.plain + type_.hard + (None,) * (column not in pair.required)
    values = [f"{literal(text)}::{type_.sql}" for text in texts]
    cases = (f"WHEN {old}::text THEN {new}" for old, new in zip(values, values[1:], strict=False))
    # The comment tells two such migrations apart, because `convert` does not repeat its last expression.
    return f"CASE {quoted(column)}::text {' '.join(cases)} ELSE {values[0]} END /* {random.randrange(10_000)} */"


def _replace(pair, column, random):
    """Replace a column by a copy, or by one that is computed from it."""
    name = quoted(column)
    value = name if random.random() < 0.5 else _next_value(pair, column, random)
    old_type = pair.columns.pop(column)
    pair.columns[column] = TYPES[old_type].wider or old_type
    pair.required.discard(column)
    return Migration(
        f"ALTER TABLE <table> ADD filled {TYPES[pair.columns[column]].sql}; UPDATE <table> SET filled = {value}; "
        f"ALTER TABLE <table> DROP {name}; ALTER TABLE <table> RENAME filled TO {name}",
        {column: value.replace(name, "<old>", 1)},
    )


def _using(pair, column, random):
    value = _next_value(pair, column, random)
    old_type = pair.columns[column]
    pair.columns[column] = TYPES[old_type].wider or CASTS.get(old_type, old_type)
    if TYPES[old_type].wider:  # the moved rows are widened first
        value = value.replace("::text", f"::{TYPES[old_type].sql}::text", 1)
    clause = f"ALTER {quoted(column)} TYPE {TYPES[pair.columns[column]].sql} USING {value}"
    return Migration(f"ALTER TABLE <table> {clause}", {column: value}, recent_rows_min=3)


def _cast(pair, column, random):
    pair.columns[column] = CASTS[pair.columns[column]]
    return Migration(f"ALTER TABLE <table> ALTER {quoted(column)} TYPE {TYPES[pair.columns[column]].sql}")


def _rename_labels(pair, column, random):
    """Swap two labels, so that the old text in a lake file is still valid, and wrong."""
    for side in sorted(pair.world.databases, reverse=True):
        for old, new in (("sad", "swapped"), ("happy", "sad"), ("swapped", "happy")):
            pair.world.execute(f"ALTER TYPE mood RENAME VALUE '{old}' TO '{new}'", side=side)
    return Migration("SELECT")


def _add_and_fill(pair, column, random):
    new = pair.choose_name(random)
    value = f"concat(symbol, {quoted(column)})"
    if new is None:
        return None
    pair.columns[new] = "text"
    statements = f"ALTER TABLE <table> ADD {quoted(new)} text; UPDATE <table> SET {quoted(new)} = {value}"
    return Migration(statements, {new: value}, recent_rows_min=3)


def _fill_nulls(pair, column, random):
    name = quoted(column)
    value = f"coalesce({name}, {literal(TYPES[pair.columns[column]].plain[0])})"
    pair.required.add(column)
    return Migration(
        f"UPDATE <table> SET {name} = {value}; ALTER TABLE <table> ALTER {name} SET NOT NULL", {column: value}
    )


def _update(pair, column, random):
    value = _next_value(pair, column, random)
    return Migration(f"UPDATE <table> SET {quoted(column)} = {value}", {column: value}, recent_rows_min=8)


def _truncate(pair, column, random):
    """Truncate as logical replication does, which passes the trigger that refuses it."""
    return Migration(
        "SET session_replication_role = replica; TRUNCATE <table>; RESET session_replication_role", recent_rows_min=1
    )


MIGRATIONS = {
    "replace": _replace,
    "using": _using,
    "cast": _cast,
    "rename labels": _rename_labels,
    "add and fill": _add_and_fill,
    "fill nulls": _fill_nulls,
    "update": _update,
    "truncate": _truncate,
}
