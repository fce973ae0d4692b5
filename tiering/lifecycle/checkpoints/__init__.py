"""Checkpoints: validate a unit's rows against its expectation suite.

`plan.py` compiles the common expectations to conditions and aggregates, which `in_sql.py` evaluates in one scan and
`in_arrow.py` on the batches of a copy. All other expectations run in Great Expectations (`in_gx.py`). `report.py`
combines both into one validation result. `trial.py` refuses the suites that cannot run.
"""

from tiering.lifecycle.checkpoints.gx import ensure_gx_imported
from tiering.lifecycle.checkpoints.in_sql import run_checkpoint
from tiering.lifecycle.checkpoints.report import CheckpointFailed, CheckpointReport, RuleFailure

__all__ = ["CheckpointFailed", "CheckpointReport", "RuleFailure", "ensure_gx_imported", "run_checkpoint"]
