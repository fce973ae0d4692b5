"""Check a PostgreSQL server for `tiering doctor`, including the requirements of its configured backup method."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace

from pydantic import SecretStr

from tiering import errors
from tiering.backup import (
    SCRATCH_HINT,
    SLOT,
    PgTools,
    database_urls,
    describe_omitted,
    find_collation_changes,
    find_dump_tools,
    find_missing_extensions,
    find_omitted,
    find_programs,
    major_version,
    postgres_facts,
    require_scratch_server,
    tiered_datasets,
)
from tiering.backup.api import read_strategy
from tiering.backup.plan import TIMESCALE, takes_logical_backups
from tiering.embedded import StackError, find_postgres_bin
from tiering.model.backup import StoreName
from tiering.monitor.pgbackrest import check_pgbackrest
from tiering.monitor.plan.doctor import (
    LOGICAL_REMEDY,
    DoctorRemark,
    DoctorVerdict,
    check_postgres,
)
from tiering.settings import Settings
from tiering.stores.postgres.connection import Postgres, fetch_value


def check_postgres_server(settings: Settings, name: str, url: SecretStr) -> Iterator[DoctorRemark]:
    """Check the PostgreSQL server of the source `name`, such as `postgresql/main`. This changes nothing."""
    facts = postgres_facts(url, name, SLOT)
    for database_url in database_urls(settings, name.partition("/")[2])[1:]:  # the warm database, on the same server
        facts = replace(facts, may_create=facts.may_create and postgres_facts(database_url, name).may_create)
    major = facts.version // 10_000
    bin_dir = None
    rules = None
    with suppress(StackError):  # other checks report these two
        bin_dir = find_postgres_bin()
    with suppress(errors.PolicyError):
        rules = read_strategy(settings).of(StoreName.POSTGRESQL)
    programs = find_programs(major, bin_dir, [TIMESCALE] if facts.timescaledb else [])
    facts = replace(facts, programs=major if programs else major_version(bin_dir))
    yield from check_postgres(name, facts, rules, has_backup_key=bool(settings.backup_key))
    yield from _check_collations(settings, name)
    if rules and rules.pgbackrest:
        yield from check_pgbackrest(name, url, rules, has_programs=programs is not None)
    if rules and takes_logical_backups(facts, rules):
        try:
            yield from _check_logical_backups(settings, name, major)
        except errors.TieringError as exc:
            yield DoctorRemark(name, "backups", DoctorVerdict.PROBLEM, f"{exc.subject}: {exc.cause}", exc.hint)
    elif facts.timescaledb and not (programs and PgTools(programs).has_library(TIMESCALE)):
        text = "physical backups cannot be verified or restored here: TimescaleDB is not installed"
        remedy = f"Install it on this machine, or set TIERING_SCRATCH_PG_URL and do without PITR: {LOGICAL_REMEDY}"
        yield DoctorRemark(name, "backups", DoctorVerdict.LIMIT, text, remedy)
    if rules and settings.backup_key:
        yield from _check_extensions(settings, name, url, major, is_logical=takes_logical_backups(facts, rules))


def _check_extensions(
    settings: Settings, name: str, url: SecretStr, major: int, *, is_logical: bool
) -> Iterator[DoctorRemark]:
    try:
        for missing in find_missing_extensions(settings, name.partition("/")[2], url, major, is_logical=is_logical):
            verdict = DoctorVerdict.PROBLEM if missing.is_used else DoctorVerdict.LIMIT
            yield DoctorRemark(name, "extensions", verdict, missing.text, missing.remedy)
    except errors.TieringError as exc:
        text = f"the extensions were not compared with those for test restores: {exc.cause}"
        yield DoctorRemark(name, "extensions", DoctorVerdict.NOT_CHECKED, text, exc.hint)


def _check_collations(settings: Settings, name: str) -> Iterator[DoctorRemark]:
    for url in database_urls(settings, name.partition("/")[2]):
        try:
            changes = find_collation_changes(url, name)
        except errors.PermanentError as exc:  # the server may lack a locale, which must not hide its other findings
            text = f"the collation versions cannot be compared: {exc.cause}"
            yield DoctorRemark(name, "collations", DoctorVerdict.NOT_CHECKED, text, exc.hint)
            continue
        for change in changes:
            yield DoctorRemark(name, "collations", DoctorVerdict.PROBLEM, change.text, change.remedy)


def _check_logical_backups(settings: Settings, name: str, major: int) -> Iterator[DoctorRemark]:
    tools = find_dump_tools(major)
    for program in ("pg_restore", "psql"):  # for the test restore
        tools.program(program)
    tables = [dataset.hot_table for dataset in tiered_datasets(settings)]
    for url in database_urls(settings, name.partition("/")[2]):
        with closing(Postgres(url, name)) as database, database.snapshot("inspect", name) as connection:
            omitted = find_omitted(connection, tables)
            timescale = fetch_value(connection, "SELECT extversion FROM pg_extension WHERE extname = %s", (TIMESCALE,))
        if omitted:
            text = f"a logical backup is incomplete: {describe_omitted(list(omitted.values()))}"
            remedy = "Grant pg_read_all_data to Tiering's role. If you use row-level security, also give it BYPASSRLS."
            yield DoctorRemark(name, "backups", DoctorVerdict.LIMIT, text, remedy)
        if settings.scratch_pg_url:
            require_scratch_server(settings.scratch_pg_url, major, timescale)
        elif timescale:
            text = "test restores and drills need a server with TimescaleDB"
            yield DoctorRemark(name, "backups", DoctorVerdict.PROBLEM, text, SCRATCH_HINT)
