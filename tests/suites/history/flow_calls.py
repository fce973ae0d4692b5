"""Let the flow do what a command does. An operation with `by_flow` can go either way, and must have the same effect."""

from __future__ import annotations

import json
from contextvars import Context
from dataclasses import asdict, replace
from random import Random

from flows import lifecycle
from tasks.public import flow_result
from tests.support.servers.prefect_server import as_client
from tests.support.setups.installation import CommandResult
from tiering.errors import TieringError

FLOW_CHANCE = 0.5
MOVE_FLOWS = {
    "hot-to-warm": lifecycle.hot_to_warm,
    "merge": lifecycle.hot_to_warm,
    "compress": lifecycle.compress,
    "warm-to-cold": lifecycle.warm_to_cold,
    "expire": lifecycle.expire,
}


def draw_flows(operations, seed):
    """Give some of the operations that have a flow to that flow."""
    random = Random(f"flows {seed}")
    return tuple(with_flow(operation, random.random() < FLOW_CHANCE) for operation in operations)


def with_flow(operation, by_flow):
    return replace(operation, by_flow=by_flow) if hasattr(operation, "by_flow") else operation


def call_flow(prefect, site, flow, **parameters):
    """Run a flow of an installation in this process. Return its end in the form of a command's with `--json`."""

    def call():
        with as_client(prefect.client()), site.entered():
            return flow(**parameters, return_state=True)

    # An empty context lacks the connections that the commands share, so each task opens its own, as on a worker.
    state = Context().run(call)
    try:
        document = asdict(flow_result(state))
    except TieringError as error:
        document = {"error": {"type": type(error).__name__}}
    messages = [state.message, *document.get("problems", {}).values()]  # the state has only their beginnings
    messages += [receipt["problem"] for receipt in document.get("receipts", ()) if receipt["problem"]]
    is_done = state.is_completed() and not document.get("quarantined")
    return CommandResult(0 if is_done else 1, json.dumps(document, default=str), "\n".join(messages))
