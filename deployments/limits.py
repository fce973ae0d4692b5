"""Global concurrency limits: one flow run at a time works on a dataset. The real guard is the ledger's lease."""

from __future__ import annotations

from deployments.definitions import policy_file
from tiering.context import load_policies


def limits() -> dict[str, int]:
    """Name a limit for each dataset that moves, as `flows/lifecycle.py` occupies it."""
    return {
        f"tiering-{dataset.name}": 1 for dataset in load_policies(policy_file()).datasets if dataset.state == "moves"
    }
