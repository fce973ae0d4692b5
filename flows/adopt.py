"""The Prefect flow that migrates the MongoDB database of the application TradingAgents-CN into Tiering.

The flow has four steps: survey the database, copy it, copy later changes, and verify the copy. A run ends as **Failed**
if the verification finds a missing or different row. The flow does not switch the application over, because that is an
operator's decision. The command `tiering adopt switch` does so.
"""

from __future__ import annotations

from typing import Literal

import tasks.adopt
from flows.runs import conclude_run, failed, flow, name_run_as
from tasks.stages import run_stage
from tiering.model.results import FlowResult
from tiering.model.text import plural


@flow(name="adopt", flow_run_name=name_run_as("adopt {step}"))
def adopt(step: Literal["survey", "copy", "follow", "verify"]) -> FlowResult:
    """Copy or check the TradingAgents-CN database at TIERING_PLATFORM_URL. That database is only read.

    Args:
        step: Choose what to do. `survey` reports the database's contents. `copy` copies and verifies everything.
            `follow` copies the changes since the last run. `verify` compares the database with Tiering's copy.
    """
    if step == "survey":
        counts = tasks.adopt.survey()
        tasks.adopt.show_collections(step, counts)
        read_count = sum(count.documents for count in counts)
        return conclude_run(FlowResult(f"{plural(read_count, 'document')} read, nothing written", read_count))
    if step == "follow":
        result = tasks.adopt.follow()
        if isinstance(result, str):
            return conclude_run(FlowResult(result), "Skipped")
        tasks.adopt.show_datasets(step, result.datasets)
        tasks.adopt.show_collections(step, result.collections)
        return conclude_run(FlowResult(str(result), sum(dataset.written for dataset in result.datasets)))
    row_count = 0
    if step == "copy":
        copied, counts = tasks.adopt.copy()
        tasks.adopt.show_collections(step, counts)
        row_count = sum(row.written for row in copied)
    verified = run_stage(tasks.adopt.verify)
    compared, _ = verified.result
    tasks.adopt.show_datasets(step, compared)
    summary = f"{plural(row_count, 'row')} written, {sum(row.expected for row in compared):,} compared"
    if verified.problem:
        return failed(FlowResult(summary, row_count, {step: verified.problem}), f"{verified.problem}. {summary}")
    return conclude_run(FlowResult(summary, row_count))
