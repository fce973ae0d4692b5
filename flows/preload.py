"""The Prefect flows that learn which cache keys to load before the application reads them.

`collect_reads` moves the log of cache reads from Redis to S3. `train_preload` trains a prediction model on that log,
for use by cache warming.
"""

from __future__ import annotations

from typing import Literal

from pydantic import AwareDatetime

import tasks.preload
from flows.runs import conclude_run, flow, name_run, run_now
from tiering.model.results import FlowResult
from tiering.model.text import plural


@flow(name="train-preload", flow_run_name=name_run)
def train_preload(market: Literal["CN", "HK", "US"] = "CN", at: AwareDatetime | None = None) -> FlowResult:
    """Train the model that predicts cache reads on the last six weeks. It is used only if it beats simple rules.

    Args:
        market: The stock market whose trading hours and holidays your users follow.
        at: Treat this as the current time. Changes are real and happen now. The time must include a time zone. It does
            not schedule the run.
    """
    training = tasks.preload.train(run_now(at), market)
    tasks.preload.show_training(training)
    return conclude_run(FlowResult(str(training)))


@flow(name="collect-reads", flow_run_name=name_run)
def collect_reads() -> FlowResult:
    """Move the read log from its capped Redis stream to S3."""
    minutes = tasks.preload.collect_reads()
    return conclude_run(FlowResult(f"{plural(minutes, 'client minute')} of reads stored", minutes))
