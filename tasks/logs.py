"""Configure logging for Tiering's flows and tasks, without changing other log records.

The first flow or task that runs in a process applies the configuration.

The text of log records is escaped, because the Prefect UI and the worker display it.

A TieringError is logged once, and without a traceback: its message already says what failed and what to do. By default,
Prefect would log the error up to three times: with its traceback, with the task's final state, and at the end of the
flow. Other exceptions are defects, and keep their tracebacks.
"""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

from prefect.context import FlowRunContext, TaskRunContext
from prefect.exceptions import FailedRun

from tiering.errors import TieringError
from tiering.launch import PROJECT
from tiering.lifecycle.plan import StepFailed
from tiering.model.text import escape_record

REPEATS = ("Task run failed with", "exited with unexpected exception")
"""Fragments that identify the Prefect log lines that only repeat the run's final state."""


def prepare_logging() -> None:
    """Send Tiering's INFO lines to the run's log, escape their text, and drop needless tracebacks. Idempotent."""
    # Prefect attaches its handler to the extra loggers, but leaves their level at the root's WARNING.
    logging.getLogger("tiering").setLevel(logging.INFO)
    for name in ("prefect.engine", "prefect.flow_runs", "prefect.task_runs"):
        logging.getLogger(name).addFilter(_shorten_record)
    factory = logging.getLogRecordFactory()
    # This module can be loaded twice, as `tasks.logs` and as `tiering.tasks.logs`.
    if not (isinstance(factory, functools.partial) and is_shipped(factory.func)):
        logging.setLogRecordFactory(functools.partial(_create_record, factory))


def _create_record(factory: Callable[..., logging.LogRecord], /, *fields: Any, **more: Any) -> logging.LogRecord:
    record = factory(*fields, **more)
    return escape_record(record) if _is_own_record(record) else record


def _is_own_record(record: logging.LogRecord) -> bool:
    if str(record.name).partition(".")[0] == "tiering":
        return True
    if task_context := TaskRunContext.get():
        return is_shipped(task_context.task.fn)
    flow_context = FlowRunContext.get()
    return flow_context is not None and flow_context.flow is not None and is_shipped(flow_context.flow.fn)


def is_shipped(function: Callable[..., object]) -> bool:
    """Return whether a function is one of Tiering's flows or tasks. A user's modules can have the same names."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    folders = (Path(PROJECT, "flows").resolve(), Path(PROJECT, "tasks").resolve())
    return code is not None and Path(code.co_filename).resolve().parent in folders


def is_self_explanatory(error: object) -> bool:
    """Return whether an error's message says enough, so that its traceback need not be logged."""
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
