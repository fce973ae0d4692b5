"""The flow that keeps the MongoDB behind the gateway at its hot window."""

from __future__ import annotations

from pydantic import AwareDatetime

import tasks.gateway
from flows.runs import conclude_run, flow, name_run, run_now
from tasks.stages import after, problems_of, results_of, run_stage
from tiering.model.results import FlowResult


@flow(name="trim", flow_run_name=name_run)
def trim(at: AwareDatetime | None = None) -> FlowResult:
    """Trim the documents that are older than their window in `hot_windows:`, including unused recalled ones.

    Args:
        at: pretend it is this time, and delete NOW what would be due then. It needs a time zone, and does not schedule
            the run.
    """
    now = run_now(at)
    listed = run_stage(tasks.gateway.list_collections)
    if not listed.result:
        return conclude_run(FlowResult("`tiering gateway trim` has not been run"), "Skipped")
    trimmed = {name: after(listed).attempt(tasks.gateway.trim, name, now) for name in listed.result}

    summaries = results_of(trimmed.values())
    return conclude_run(FlowResult("; ".join(summaries) or "nothing trimmed", len(summaries), problems_of(trimmed)))
