"""Run the test queries (probes) with which a disaster recovery test checks that the restored servers are usable.

The policy file divides the application into components. A component counts as recovered only if all of its probes
succeed. The policy file also defines the probes, except for the built-in components, whose probes are listed in
`policy/probes.py`.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any

from pydantic import SecretStr

from tiering import errors
from tiering.backup import RestoredStore
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import run_fsck
from tiering.lifecycle.plan import ChainLink, FindingCode, find_breaks
from tiering.model import StorageClass
from tiering.model.backup import StoreName
from tiering.model.buckets import is_s3
from tiering.model.recovery import Objectives, Probe, ProbeQuery
from tiering.model.text import plural
from tiering.policy.kinds import row_datasets
from tiering.policy.parser import parse_policies
from tiering.policy.probes import PLANS_MOVES, READS_FILES, READS_LAKE, WRITES_MONGO, WRITES_POSTGRES
from tiering.query.api import query
from tiering.query.plan import BadQuery
from tiering.recovery.plan.drill import key_of_query
from tiering.recovery.stores import probes, queries
from tiering.recovery.stores.queries import QueryAnswer
from tiering.settings import Settings
from tiering.stores.ledger import audit
from tiering.stores.ledger.statistics import units_by_tier
from tiering.stores.mongo.server.connection import with_database
from tiering.stores.opening import Stores, open_stores

log = logging.getLogger(__name__)

COUNT_TIMEOUT = timedelta(seconds=10)

_NO_DIRECTORY = "/dev/null/lake"
UNREACHABLE_URL = SecretStr("postgresql://nobody@127.0.0.1:1/nowhere")
"""A placeholder URL for a server that a recovery test did not restore. Connections to it are refused at once."""

ROWS_MAX = 10_000
"""The most rows that a recovery test's query reads, unless its `min_rows` is higher."""

PENDING_WORK_CODES = frozenset(
    {FindingCode.SCHEMA_DRIFT, FindingCode.STALE_MOVE, FindingCode.OVERDUE_TRASH, FindingCode.MISSING_TRASH}
)
"""The fsck findings that do not fail a drill, because they only show unfinished moves or cleanup.

Production had that work pending, so an exact restore has it too.
"""


@dataclass(frozen=True, slots=True)
class RestoredPlatform:
    """The restored servers on which a recovery test runs its queries, with connections and a default timeout."""

    stores: Stores
    copies: Mapping[StoreName, RestoredStore]
    timeout: timedelta


@contextmanager
def open_restored_stores(site: Mapping[str, str], copies: Sequence[RestoredStore]) -> Iterator[Stores]:
    """Yield a `Stores` object that is connected to the restored servers instead of production."""
    urls = {f"{copy.store}/{copy.source}": copy.url for copy in copies}

    # Settings falls back to the environment, which may name the primary's servers and the real backup location. These
    # addresses are therefore overridden, also for the stores that were not restored.
    values: dict[str, Any] = {"s3_url": "http://127.0.0.1:1", "s3_access_key": "none", "s3_secret_key": "none"}
    values |= {"lake": "", "backup_dir": None, "backup_s3_url": None, "backup_bucket": "tiering-backup"}
    values |= {"hot_mongo_url": None, "warm_mongo_url": None, "redis_url": None}

    for tier in ("hot", "warm"):
        url = urls.get("postgresql/main") or urls.get(f"postgresql/{tier}")
        values[f"{tier}_pg_url"] = with_database(url, site[f"{tier}_pg"]) if url else UNREACHABLE_URL
        url = urls.get("mongodb/main") or urls.get(f"mongodb/{tier}")
        if url and site.get(f"{tier}_mongo"):
            values[f"{tier}_mongo_url"] = with_database(url, site[f"{tier}_mongo"])
    lake_facts: Mapping[str, Any] = {}
    for copy in copies:
        for tier in ("hot", "warm"):
            if copy.databases and copy.source in ("main", tier):
                values[f"{tier}_pg_url"] = copy.databases[f"{tier}_pg"]
        if copy.store is StoreName.LAKE:
            values |= {
                key: copy.facts[key] for key in ("s3_url", "s3_access_key", "s3_secret_key") if key in copy.facts
            }
            lake_facts = copy.facts
    values |= {key: site[key] for key in ("lake_bucket", "files_bucket") if key in site}
    # Unlike a bucket's name, a recorded path or Azure address would lead to production's lake, so the copy is read.
    recorded_lake = lake_facts.get("recorded_directory") or site.get("lake_bucket", "")
    if not is_s3(recorded_lake):
        values |= dict.fromkeys(("lake", "lake_bucket"), lake_facts.get("directory", _NO_DIRECTORY))

    settings = Settings(_env_file=None, **values)  # type: ignore[call-arg]
    if not is_s3(recorded_lake):
        settings = settings.model_copy(update={"lake_bucket": recorded_lake})
    with open_stores(settings, parse_policies(site["policies"], "the policy file in the backups")) as stores:
        # Each store is restored to a slightly different point, and the probes only read.
        yield replace(stores, is_reconciling=True)


def run_probe(platform: RestoredPlatform, probe: Probe) -> QueryAnswer:
    """Run one test query on the restored stores. A built-in probe returns a summary, but no row count.

    Raises:
        BadProbe: the server rejected the query itself.
        TimedOut: the query was stopped.
        TieringError: a server failed, or the result of a built-in probe is wrong.
    """
    redis = platform.copies[StoreName.REDIS].url if StoreName.REDIS in probe.stores else UNREACHABLE_URL
    if probe.query is not None:
        return run_probe_query(platform.stores, redis, probe.query, platform.timeout)
    if StoreName.REDIS in probe.stores:
        return QueryAnswer(0, probes.write_to_redis(redis))
    return QueryAnswer(0, _BUILT_IN_PROBES[probe.name](platform))


def count_rows(stores: Stores, objectives: Objectives, known_rows: Mapping[str, int] | None) -> dict[str, int]:
    """Run the recovery test's queries on production, and return the row counts that a restore should reach.

    Only queries that set `min_rows` are run, and each count is capped at `min_rows`. The result is keyed by
    `key_of_query`, and omits queries that fail.

    To spare production, a query that reached `min_rows` in the earlier counts `known_rows` is not run again, and the
    others are stopped after `COUNT_TIMEOUT`. Without `known_rows`, all queries run with their own timeouts.
    """
    counts: dict[str, int] = {}
    for tier in objectives.tiers:
        for spec in (probe.query for probe in tier.probes if probe.query and probe.query.rows_min):
            key = key_of_query(spec)
            if (known_rows or {}).get(key) == spec.rows_min or _reads_deep_archive(stores, spec):
                counts[key] = spec.rows_min
                continue
            limited = spec if known_rows is None else replace(spec, timeout=COUNT_TIMEOUT)
            try:
                counts[key] = min(
                    run_probe_query(stores, stores.heat.url or UNREACHABLE_URL, limited, tier.rto).rows, spec.rows_min
                )
            except errors.TimedOut:
                counts[key] = spec.rows_min  # a slow query has rows to read, and must not be repeated
            except errors.TieringError as exc:
                log.debug("the rows of a probe were not counted on the primary: %s", exc)
    return counts


def _reads_deep_archive(stores: Stores, spec: ProbeQuery) -> bool:
    """Return whether a query mentions a dataset that uses S3 deep archive, so that running it could incur fees."""
    words = set(re.findall(r"\w+", spec.text.lower())) if spec.store is StoreName.LAKE else set()
    datasets = [dataset for dataset in stores.policies.datasets if dataset.name in words]
    return any(StorageClass.DEEP_ARCHIVE in dict(dataset.storage) for dataset in datasets)


def run_probe_query(
    stores: Stores, redis: SecretStr, spec: ProbeQuery, timeout: timedelta, *, is_dry: bool = False
) -> QueryAnswer:
    """Run one of the recovery test queries that the policy file defines, and return its row count.

    With `is_dry`, the server only validates the query. Raise BadProbe if the query is invalid, and TimedOut if it takes
    too long.
    """
    limit = spec.timeout or timeout
    rows_max = max(ROWS_MAX, spec.rows_min)
    is_warm = spec.database == "warm"
    match spec.store:
        case StoreName.POSTGRESQL:
            database = stores.warm if is_warm else stores.hot
            return queries.query_postgres(database, spec.text, rows_max, limit, is_dry=is_dry)
        case StoreName.MONGODB:
            documents = stores.warm_documents if is_warm else stores.hot_documents
            return queries.query_mongo(documents, spec.text, rows_max, limit, is_dry=is_dry)
        case StoreName.REDIS:
            return queries.query_redis(redis, spec.text, limit)
    try:
        statement = queries.limited_query(spec.text, rows_max)
        table = query(stores, statement, timeout=limit, is_dry=is_dry, has_decimal_columns=True)
    except BadQuery as exc:
        raise queries.bad_probe_error("the lake", exc.cause) from exc
    summary = table[queries.SUMMARY][0].as_py() if table.num_rows and queries.SUMMARY in table.column_names else None
    return QueryAnswer(table.num_rows, str(summary or "")[: queries.SUMMARY_LENGTH_MAX])


def _probe_postgres(platform: RestoredPlatform) -> str:
    """Test a restored PostgreSQL by committing a transaction and verifying the audit trail's chain of hashes.

    The copies of the hashes on S3 are not checked.
    """
    xid = probes.write_to_postgres(platform.stores.hot)
    links = (ChainLink(*link) for link in audit.read_chain_links(platform.stores.warm))
    if broken := next(find_breaks(links, ()), None):
        cause = f"the audit trail is broken: {broken.subject}: {broken.text}"
        raise errors.VerificationError(
            "probe",
            "PostgreSQL",
            cause,
            "To check whether the primary has the same problem, run `tiering fsck --deep` there.",
        )
    return f"transaction {xid} committed, audit trail intact"


def _probe_due_moves(platform: RestoredPlatform) -> str:
    stores = platform.stores
    datasets = [dataset for dataset in row_datasets(stores.policies) if stores.ledger.has_moves(dataset.name)]
    plans = [lifecycle.plan_dataset(stores, dataset, platform.copies[StoreName.POSTGRESQL].at) for dataset in datasets]
    units = ", ".join(f"{count} {tier}" for tier, count in units_by_tier(stores.warm).items()) or "no units"
    return (
        f"{plural(sum(len(plan.moves) for plan in plans), 'move')} due in {plural(len(datasets), 'dataset')}; {units}"
    )


def _probe_lake(platform: RestoredPlatform) -> str:
    """Check that the restored Parquet files match Tiering's restored metadata, and return a summary.

    MongoDB is not checked, because it may not have been restored, or may have been restored to another time.
    """
    postgres = platform.copies[StoreName.POSTGRESQL]
    report = run_fsck(platform.stores, postgres.at, deep=True, skips_mongo=True)

    # The stores were restored to different points, so their marks are expected to differ.
    expected_codes = {FindingCode.DIVERGED}
    if postgres.databases:
        expected_codes.add(FindingCode.OVERDUE_TRASH)  # the sweep keeps more for dumps than the policy shows
    findings = [finding for finding in report.findings if not finding.is_note and finding.code not in expected_codes]
    if damage := [finding for finding in findings if finding.code not in PENDING_WORK_CODES]:
        cause = f"{damage[0].text} ({plural(len(damage), 'finding')})"
        hint = (
            "Run `tiering fsck --deep` on the primary. When it reports no problems, back up PostgreSQL and then the "
            "lake."
        )
        raise errors.FingerprintMismatch("check", damage[0].subject, cause, hint)
    summary = f"{plural(report.units, 'unit')} and {plural(report.objects, 'object')} verified"
    summary += f", {plural(report.rows, 'row')} read"
    if pending_codes := sorted({finding.code for finding in findings}):
        summary += f"; the restore has {', '.join(pending_codes)}, see `tiering fsck`"
    return summary


def _probe_files(platform: RestoredPlatform) -> str:
    facts = platform.copies[StoreName.APPLICATION_DATA].facts
    return f"files: {facts.get('files', 0)}, bytes: {facts.get('bytes', 0)}"


_BUILT_IN_PROBES: Mapping[str, Callable[[RestoredPlatform], str]] = {
    WRITES_POSTGRES: _probe_postgres,
    WRITES_MONGO: lambda platform: probes.write_to_mongo(platform.stores.hot_documents),
    PLANS_MOVES: _probe_due_moves,
    READS_LAKE: _probe_lake,
    READS_FILES: _probe_files,
}
