"""The demo's changes to the market data tables, and its checks of the results. classes.py covers the other data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta

from psycopg2 import sql

from deployments.demo.expectations import sample_data_of
from deployments.demo.report import DemoFailed
from tiering.context import select_datasets
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install_dataset, install_tables, prepare_units, run_fsck
from tiering.model import Form, Receipt, Tier, Unit
from tiering.model.text import plural
from tiering.query.api import query
from tiering.stores.ledger.statistics import list_committed_since, read_move_progress, sum_swept_since
from tiering.stores.ledger.trash import server_time
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, identifier
from tiering.tradingagents.seed import SeedResult

HOUR = "%Y-%m-%dT%H"


@dataclass(frozen=True)
class RowInventory:
    """The row count and an order-independent hash of the rows, for each dataset and hour."""

    groups: Mapping[tuple[str, str], tuple[int, int]]

    @property
    def rows(self) -> int:
        """Count the rows."""
        return sum(count for count, _ in self.groups.values())


def install(stores: Stores, now: datetime) -> None:
    """Create the tables and Tiering's metadata, as `tiering install` does."""
    install_tables(stores)
    for dataset in select_datasets(stores.policies):
        install_dataset(stores, dataset)
        prepare_units(stores, dataset, now)


def seed(stores: Stores, now: datetime) -> list[SeedResult]:
    """Fill every data class with generated sample data, as `tiering seed` does."""
    return [
        seeded
        for policy in stores.policies.classes
        for seeded in sample_data_of(policy.name).load(stores, now, policy.name)
    ]


# -- faults -----------------------------------------------------------------------------------------------------


def corrupt_bar(stores: Stores, unit: Unit) -> None:
    """Set one bar's low above its high."""
    with stores.hot.transaction("corrupt", str(unit)) as connection:
        statement = sql.SQL("UPDATE {t} SET low = high + 1 WHERE (symbol, ts) = (SELECT min(symbol), min(ts) FROM {t})")
        if execute(connection, statement.format(t=identifier(partitions.hot_partition(unit)))) != 1:
            raise DemoFailed(f"{unit} has no row to corrupt")


def insert_late(stores: Stores, units: Sequence[Unit], count: int) -> None:
    """Insert late bars into the hot table, as an application would, for time ranges that were already moved."""
    with stores.hot.transaction("insert", "late bars") as connection:
        for number, unit in enumerate(units):
            share = count // len(units)
            if number < count % len(units):
                share += 1
            execute(
                connection,
                """INSERT INTO hot.market_bars SELECT 'S00000', 'US', '1m', %s + m * interval '1 minute',
                     100.01, 100.5, 99.99, 100.25, 1000 + m, 100250.00, 'late' FROM generate_series(1, %s) m""",
                (unit.begin + timedelta(hours=15), share),
            )


# -- checks -----------------------------------------------------------------------------------------------------


def take_inventory(stores: Stores) -> RowInventory:
    """Count and hash every row of every dataset, through one SELECT over all tiers."""
    groups: dict[tuple[str, str], tuple[int, int]] = {}
    for dataset in select_datasets(stores.policies):
        if not dataset.has_rows:
            continue
        names = ["_id", "_raw", "_exact"]
        time = f"CASE WHEN (_exact ->> '{dataset.time_column}') IS NULL THEN {dataset.time_column} END"
        if dataset.form is Form.TABLE:
            time = dataset.time_column
            with stores.hot.transaction("describe", dataset.name) as connection:
                names = [name for name, *_ in partitions.described_columns(connection, partitions.hot_parent(dataset))]
        columns = ", ".join(f'"{name}"' for name in names)
        answer = query(
            stores,
            f"""SELECT coalesce(strftime({time}, '{HOUR}'), 'undated') AS hour, count(*) AS n,
                       CAST(sum(CAST(hash({columns}) AS HUGEINT)) AS VARCHAR) AS h
                FROM {dataset.name} GROUP BY 1""",
        )
        for row in answer.to_pylist():
            groups[dataset.name, row["hour"]] = (row["n"], int(row["h"]))
    return RowInventory(groups)


def require_quarantined(stores: Stores, expected: Mapping[Unit, str]) -> None:
    """Check that exactly the expected time ranges failed their data quality checks, each because of the expected
    rule.
    """
    reasons = {
        r.unit.name: r.quarantine
        for d in select_datasets(stores.policies)
        for r in lifecycle.survey_dataset(stores, d)[0]
        if r.quarantine
    }
    if reasons.keys() != {unit.name for unit in expected}:
        raise DemoFailed(
            f"in quarantine: {', '.join(reasons) or 'nothing'}, expected {', '.join(u.name for u in expected)}"
        )
    for unit, rule in expected.items():
        if rule not in reasons[unit.name]:
            raise DemoFailed(f"{unit.name} is in quarantine for another reason: {reasons[unit.name]}")


def require_held(stores: Stores, unit: Unit, now: datetime) -> None:
    """Check that the time range under a legal hold was kept, and that other old time ranges have expired."""
    record = stores.ledger.unit(unit.dataset, unit.begin)
    if record is None or record.tier is Tier.EXPIRED:
        raise DemoFailed(f"{unit.name} expired under a legal hold")
    stays = lifecycle.plan_dataset(stores, lifecycle.require_dataset(stores, unit.dataset), now).stays
    reasons = next((stay.reasons for stay in stays if stay.unit.begin == unit.begin), ())
    if not any(reason.code == "held" for reason in reasons):
        raise DemoFailed(f"the plan does not report {unit.name} as held")
    if not [r for r in stores.ledger.units(unit.dataset) if r.tier is Tier.EXPIRED]:
        raise DemoFailed(f"no other unit of {unit.dataset} has expired")


def require_merged(stores: Stores, units: Sequence[Unit]) -> None:
    """Check that each moved time range that received new rows was rewritten exactly once to include them."""
    for unit in units:
        record = stores.ledger.unit(unit.dataset, unit.begin)
        if record is None or record.unit.generation != 2:
            raise DemoFailed(f"{unit.name} has no second generation")


def require_no_moves_due(stores: Stores, now: datetime) -> None:
    """Check that no move is due, so that running everything again would change nothing."""
    due_moves = [
        move for d in select_datasets(stores.policies) for move in lifecycle.plan_dataset(stores, d, now).moves
    ]
    if due_moves:
        raise DemoFailed(f"still due after every transition ran: {', '.join(map(str, due_moves[:5]))}")


def require_cold(stores: Stores, dataset: str, last: date) -> None:
    """Check that all time ranges of a dataset, up to the day `last`, are in the cold tier."""
    tiers = {record.tier for record in stores.ledger.units(dataset) if record.unit.begin.date() <= last}
    if tiers != {Tier.COLD}:
        raise DemoFailed(f"{dataset} is in {', '.join(sorted(tiers)) or 'the hot tier'}, not only in the cold tier")


def require_nothing_lost(stores: Stores, before: RowInventory, expected: RowInventory) -> tuple[int, int]:
    """Check that every row is still present, exactly once and unchanged, unless its time range has expired.

    `before` describes the rows before any move. `expected` describes them after the demo added rows to moved time
    ranges.

    Returns:
        The number of rows that are present, and the number that have expired.
    """
    after = take_inventory(stores)
    ranges = {}
    for dataset in select_datasets(stores.policies):
        units = [record.unit for record in stores.ledger.units(dataset.name) if record.tier is Tier.EXPIRED]
        ranges[dataset.name] = [(unit.begin.strftime(HOUR), unit.end.strftime(HOUR)) for unit in units]

    def has_expired(group: tuple[str, str]) -> bool:
        return any(begin <= group[1] < end for begin, end in ranges.get(group[0], []))

    late = {group for group in expected.groups if expected.groups[group] != before.groups.get(group)}
    for group, (count, _) in before.groups.items():
        if group in late and expected.groups[group][0] <= count:
            raise DemoFailed(f"{group} changed without a late row")
        if group not in expected.groups and not has_expired(group):
            raise DemoFailed(f"{group} was lost in the first round: {plural(count, 'row')}")
    for group, content in expected.groups.items():
        actual = after.groups.get(group, (0, 0))
        if actual != ((0, 0) if has_expired(group) else content):
            raise DemoFailed(f"{group} differs: {plural(actual[0], 'row')}, expected {content[0]}")
    if extra := after.groups.keys() - expected.groups.keys():
        raise DemoFailed(f"unexpected rows in {sorted(extra)[:3]}")
    return after.rows, sum(count for group, (count, _) in before.groups.items() if has_expired(group))


def require_clean_fsck(stores: Stores, now: datetime) -> str:
    """Check that `tiering fsck --deep` finds no differences, and that every superseded object has been deleted."""
    report = run_fsck(stores, now, deep=True)
    if not report.is_clean:
        problems = "; ".join(f"{f.code} {f.subject}: {f.text}" for f in report.findings if not f.is_note)
        raise DemoFailed(f"fsck: {problems}")
    cold_count = sum(
        r.tier is Tier.COLD for d in select_datasets(stores.policies) if d.has_rows for r in stores.ledger.units(d.name)
    )
    if report.objects != cold_count:
        raise DemoFailed(f"{plural(report.objects, 'lake object')} for {plural(cold_count, 'cold unit')}")
    totals = f"{plural(report.units, 'unit')}, {plural(report.objects, 'lake object')}, {plural(report.rows, 'row')}"
    return f"{totals} checked, no differences"


# -- ledger queries ---------------------------------------------------------------------------------------------


def database_time(stores: Stores) -> datetime:
    """Return the current time by the clock of the database that records the moves."""
    with stores.warm.transaction("read", "the ledger") as connection:
        return server_time(connection)


def read_progress(stores: Stores) -> object:
    """Return a value that changes with every step of any move."""
    with stores.warm.transaction("read", "the ledger") as connection:
        return read_move_progress(connection)


def receipts_since(stores: Stores, mark: datetime) -> list[Receipt]:
    """List the results of the moves that were committed since the time `mark`."""
    with stores.warm.transaction("read", "the ledger") as connection:
        move_ids = list_committed_since(connection, mark)
    return [lifecycle.read_receipt(stores, move_id) for move_id in move_ids]


def swept_since(stores: Stores, mark: datetime) -> tuple[int, int]:
    """Return the number and total size of the old copies that the cleanup job has deleted since the time `mark`."""
    with stores.warm.transaction("read", "the ledger") as connection:
        return sum_swept_since(connection, mark)
