"""Log each TieringError once, and without a traceback: it already says what failed, on what, and what to do.

Prefect logs a task's error with its traceback, again with the task's final state, and again if it ends the flow.
Other exceptions are defects, and keep their tracebacks.
"""

from __future__ import annotations

import logging

from prefect.exceptions import FailedRun

from tiering.errors import TieringError
from tiering.lifecycle.plan import StepFailed

REPEATS = ("Task run failed with", "exited with unexpected exception")
"""Parts of Prefect's lines that say no more than the line with the run's final state."""


def shorten_errors() -> None:
    """Filter the loggers of flow runs and task runs in this process. Idempotent."""
    for name in ("prefect.engine", "prefect.flow_runs", "prefect.task_runs"):
        logging.getLogger(name).addFilter(_shorten_record)


def is_self_explanatory(error: object) -> bool:
    """Return whether an error's message is enough to act on."""
    if isinstance(error, StepFailed):
        error = error.__cause__
    if isinstance(error, FailedRun):
        return "result" in vars(error)  # from `flows.runs.failed`
    if isinstance(error, ExceptionGroup):
        return all(map(is_self_explanatory, error.exceptions))
    return isinstance(error, TieringError)


def _shorten_record(record: logging.LogRecord) -> bool:
    if isinstance(record.args, tuple) and "%r" in str(record.msg) and any(map(is_self_explanatory, record.args)):
        record.msg = str(record.msg).replace("%r", "%s")  # the message, and not the constructor's arguments
    if not (record.exc_info and is_self_explanatory(record.exc_info[1])):
        return True
    record.exc_info = None
    return not any(words in str(record.msg) for words in REPEATS)
