"""Ask restored stores what the platform's components ask: only a right answer says that a component is back.

One function for each of `PROBES` in `recovery/plan/drill.py`, by its name. Does not: judge how long it took.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from tiering import errors
from tiering.backup.interface import Restored
from tiering.lifecycle import moves as lifecycle
from tiering.lifecycle.fsck import fsck
from tiering.lifecycle.plan import audit as chain
from tiering.model import Form
from tiering.model.backup import StoreName
from tiering.model.recovery import Probe
from tiering.query.api import query
from tiering.recovery.stores import probes as questions
from tiering.stores.ledger import audit
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class RestoredPlatform:
    """Where a probe asks: the restored stores, opened as the platform's own."""

    stores: Stores
    site: Mapping[str, str]
    copies: Mapping[StoreName, Restored]


def ask(platform: RestoredPlatform, probe: Probe) -> str:
    """Ask one question; return the answer in words.

    Raises:
        TieringError: there is no answer, or it is not right.
    """
    return _QUESTIONS[probe.name](platform)


def _redis(platform: RestoredPlatform) -> str:
    slots, keys = questions.ask_redis(platform.copies[StoreName.REDIS].url)
    return f"{slots} slots, {keys:,} keys"


def _postgres(platform: RestoredPlatform) -> str:
    number = questions.write_to_postgres(platform.stores.hot)
    broken = audit_break(platform.stores)
    if broken:
        raise errors.VerificationError("ask", "PostgreSQL", f"the audit trail is broken: {broken}")
    return f"transaction {number} committed, audit trail unbroken"


def _week(platform: RestoredPlatform) -> str:
    symbol, bars, close = questions.week_of_a_symbol(platform.stores.warm)
    return f"{bars:,} bars of {symbol}, the last at {close}"


def _positions(platform: RestoredPlatform) -> str:
    return f"{questions.count_of(platform.stores.hot, 'positions'):,} positions"


def _mongo(platform: RestoredPlatform) -> str:
    return f"a document written and read, {questions.write_to_mongo(platform.stores.hot_documents)} collections"


def _sentiment(platform: RestoredPlatform) -> str:
    return f"{questions.sentiment_by_symbol(platform.stores.hot_documents):,} symbols"


def _results(platform: RestoredPlatform) -> str:
    counts = questions.newest_documents(platform.stores.hot_documents, ["analysis_results"], "created_at")
    return f"{counts['analysis_results']} results"


def _sessions(platform: RestoredPlatform) -> str:
    names = ["analysis_sessions", "research_reports"]
    counts = questions.newest_documents(platform.stores.hot_documents, names, "created_at")
    return " and ".join(f"{count} {name}" for name, count in counts.items())


def _settings(platform: RestoredPlatform) -> str:
    return f"settings of {questions.count_of(platform.stores.hot, 'user_configurations'):,} users"


def _months(platform: RestoredPlatform) -> str:
    statement = """SELECT date_trunc('month', ts) AS month, count(*) AS bars FROM market_bars
                   GROUP BY month ORDER BY month"""
    table = query(platform.stores, statement)
    if not table.num_rows:
        raise errors.VerificationError("ask for", "market_bars", "no tier has one bar")
    return f"{sum(table.column('bars').to_pylist()):,} bars in {table.num_rows} months"


def _due(platform: RestoredPlatform) -> str:
    stores = platform.stores
    moving = [d for d in stores.policies.datasets if d.state == "moves" and d.form is not Form.FILES]
    known = [d for d in moving if stores.ledger.knows(d.name)]
    plans = [lifecycle.plan_dataset(stores, dataset, platform.copies[StoreName.POSTGRESQL].at) for dataset in known]
    units = questions.units_by_tier(stores.warm)
    summary = ", ".join(f"{count} {tier}" for tier, count in units.items()) or "no units"
    return f"{sum(len(plan.moves) for plan in plans)} moves due of {len(known)} datasets; {summary}"


def _objects(platform: RestoredPlatform) -> str:
    checked = fsck(platform.stores, platform.copies[StoreName.POSTGRESQL].at, deep=True)
    bad = [finding for finding in checked.findings if not finding.is_note]
    if bad:
        raise errors.FingerprintMismatch("check", bad[0].subject, f"{bad[0].text} ({len(bad)} findings)")
    return f"{checked.units:,} units and {checked.objects:,} objects agree, {checked.rows:,} rows read again"


def _files(platform: RestoredPlatform) -> str:
    facts = platform.copies[StoreName.APPLICATION_DATA].facts
    return f"{facts.get('files', 0)} files of {facts.get('bytes', 0)} bytes"


def audit_break(stores: Stores) -> str:
    """Compute the audit trail's chain again, without the heads noted in the lake's bucket; empty if it is unbroken."""
    links = (chain.Link(*link) for link in audit.links(stores.warm))
    first_break = next(chain.breaks(links, ()), None)
    return f"{first_break.subject}: {first_break.text}" if first_break else ""


_QUESTIONS: Mapping[str, Callable[[RestoredPlatform], str]] = {
    "every slot answers and the snapshot's keys are there": _redis,
    "it takes writes, and its ledger's chain is whole": _postgres,
    "the last 7 days of one symbol": _week,
    "the open positions": _positions,
    "the cache in front of the bars": _redis,
    "it takes writes, and every collection is there": _mongo,
    "sentiment by symbol": _sentiment,
    "the newest analysis results": _results,
    "the newest sessions and reports": _sessions,
    "the users' settings": _settings,
    "bars by month over all tiers": _months,
    "what is due to move, by the restored ledger": _due,
    "every object that the ledger names": _objects,
    "every file of the snapshot": _files,
}
