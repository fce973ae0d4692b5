"""The flow that keeps the MongoDB behind the gateway at its hot window."""

from __future__ import annotations

from prefect import flow
from pydantic import AwareDatetime

import tasks.gateway
from flows.runs import conclude_run, inherits_parameters, name_run, run_now
from tasks.outcomes import error_of
from tiering.model.results import FlowResult


@inherits_parameters
@flow(name="trim", flow_run_name=name_run)
def trim(at: AwareDatetime | None = None) -> FlowResult:
    """Trim the documents that are older than their window in `hot_windows:`, including unused recalled ones.

    Args:
        at: pretend it is this time, and delete NOW what would be due then. It needs a time zone, and does not schedule
            the run.
    """
    now = run_now(at)
    states = {name: tasks.gateway.trim(name, now, return_state=True) for name in tasks.gateway.list_collections()}
    trimmed = [state.result() for state in states.values() if state.is_completed()]
    problems = {name: error_of(state) for name, state in states.items() if not state.is_completed()}
    if not states:
        return conclude_run(FlowResult("`tiering gateway trim` has not been run"), "Skipped")
    return conclude_run(FlowResult("; ".join(trimmed) or "nothing trimmed", len(trimmed), problems))
