"""The Prefect flow that loads data into the Redis cache before applications ask for it (cache warming).

The flow runs at four times of each stock exchange's trading day, and on demand. On a day without trading it ends
immediately.
"""

from __future__ import annotations

from typing import Any, Literal

from prefect import get_run_logger, runtime
from prefect.task_runners import TaskRunner, ThreadPoolTaskRunner
from pydantic import AwareDatetime

import tasks.warming
from flows.runs import conclude_run, dated_name, flow, run_now
from tasks.stages import Stage, after, attempt_stage, problems_of
from tiering.model.results import FlowResult

Market = Literal["CN", "HK", "US"]
MARKETS: tuple[Market, ...] = ("CN", "HK", "US")

RUNNER: TaskRunner[Any] = ThreadPoolTaskRunner(max_workers=1)
"""One market at a time, because each takes its budget from the memory that Redis has free."""


def name_run() -> str:
    """Name a run by what it loads: `refresh-active HK 2026-11-23 01:30Z`."""
    parameters = runtime.flow_run.parameters
    return dated_name(f"{parameters['mode']} {parameters.get('market') or 'all markets'}")


@flow(name="warm-cache", flow_run_name=name_run, task_runner=RUNNER)
def warm_cache(
    mode: Literal["pre-market", "refresh-active", "refresh-popular", "cache-summaries", "predicted"],
    market: Market | None = None,
    at: AwareDatetime | None = None,
    dry_run: bool = False,
) -> FlowResult:
    """Load the most useful market data into Redis, based on past reads, watchlists, positions and predicted reads.

    Args:
        mode: Choose which set of keys to load.
        market: Load only the data of this stock market. The default is every market that is open today.
        at: Treat this as the current time. Changes are real and happen now. The time must include a time zone. It does
            not schedule the run.
        dry_run: Show what would be done in an artifact, without changing anything.
    """
    now = run_now(at)
    log = get_run_logger()
    reasons = {
        exchange: tasks.warming.market_closed_reason(exchange, now) for exchange in ([market] if market else MARKETS)
    }
    closures = [f"nothing to do: {reason}" for reason in reasons.values() if reason]
    markets = [exchange for exchange, reason in reasons.items() if not reason]
    if not markets:
        return conclude_run(FlowResult("; ".join(closures)), "Skipped")

    # Predictions are optional: without them, keys are still ranked by heat, watchlists and positions.
    predicted = attempt_stage(tasks.warming.predict_keys, now)
    if predicted.problem:
        log.warning("no predictions: %s", predicted.problem)
    keys = () if predicted.problem else predicted.result
    warmed: dict[str, Stage[Any]] = {
        name: after(predicted).submit(tasks.warming.warm_market, name, mode, now, keys, dry_run) for name in markets
    }

    summaries = []
    for exchange, stage in warmed.items():
        if stage.exception is None:
            tasks.warming.show_warmed(stage.result)
            summaries.append(f"{exchange}: {stage.result}")
            log.info("%s: %s %s", exchange, stage.result, " ".join(stage.result.notes))
    problems = problems_of(warmed)
    summary = "; ".join([*summaries, *closures]) or "nothing was loaded"
    if dry_run:
        summary = f"dry run, nothing was loaded: {summary}"
    return conclude_run(FlowResult(summary, len(markets) - len(problems), problems))
