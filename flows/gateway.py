"""The Prefect flow that moves old documents out of a MongoDB database that is served through Tiering's proxy.

The policy's `hot_windows:` sets the age at which documents leave. The proxy (the gateway) brings them back on demand.
"""

from __future__ import annotations

from pydantic import AwareDatetime

import tasks.gateway
from flows.runs import conclude_run, flow, name_run, run_now
from tasks.stages import after, problems_of, results_of, run_stage
from tiering.model.results import FlowResult


@flow(name="trim", flow_run_name=name_run)
def trim(at: AwareDatetime | None = None) -> FlowResult:
    """Move documents out of MongoDB when they are older than the age in the policy's `hot_windows:`.

    Documents that the gateway brought back are moved out again if they are no longer used.

    Args:
        at: Treat this as the current time, and delete NOW what would be due then. Changes are real and happen now. The
            time must include a time zone. It does not schedule the run.
    """
    now = run_now(at)
    listed = run_stage(tasks.gateway.list_collections)
    if not listed.result:
        return conclude_run(FlowResult("`tiering gateway trim` has not been run"), "Skipped")
    trimmed = {name: after(listed).attempt(tasks.gateway.trim, name, now) for name in listed.result}

    summaries = results_of(trimmed.values())
    return conclude_run(FlowResult("; ".join(summaries) or "nothing trimmed", len(summaries), problems_of(trimmed)))
