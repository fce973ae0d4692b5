"""What all flows share: a run's parameters, time, name and result.

A flow is written like this. Prefect's form shows the descriptions under `Args`, so every parameter needs one.

    @inherits_parameters
    @flow(name="sweep", flow_run_name=name_run)
    def sweep(at: AwareDatetime | None = None) -> FlowResult:
        ...
        return conclude_run(FlowResult("3 copies deleted", 3))
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TypeVar, cast

from prefect import runtime
from prefect.exceptions import FailedRun
from prefect.states import Completed, Failed

from tasks.lifecycle import abbreviate
from tasks.parameters import inherits_parameters as inherits_parameters
from tiering.model.results import FlowResult
from tiering.model.text import one_line

T = TypeVar("T")
Result = TypeVar("Result", bound=FlowResult)

SUBJECTS = ("data_class", "dataset", "store", "market")
"""The parameters that say what a run works on."""
PROBLEMS_MAX, PROBLEM_CHARACTERS_MAX = 5, 400


def run_now(at: datetime | None) -> datetime:
    """Return the run's `now`: the given time, or else the scheduled start, which does not change across retries."""
    return datetime.fromtimestamp((at or runtime.flow_run.scheduled_start_time).timestamp(), UTC)


def owner() -> str:
    """Return the name of this run for leases and the audit trail."""
    return f"{runtime.flow_run.name} ({runtime.flow_run.id})"


def name_run() -> str:
    """Name a run after its flow, subject and day: `warm-to-cold market_data 2026-11-22`, `sweep 2026-11-22`."""
    parameters = runtime.flow_run.parameters
    subject = one_line("/".join(str(parameters[name]) for name in SUBJECTS if parameters.get(name)))
    if not subject and "data_class" in parameters:
        subject = "everything"
    words = [runtime.flow_run.flow_name, subject, f"{run_now(parameters.get('at')):%Y-%m-%d}"]
    if parameters.get("dry_run"):
        words.append("(dry run)")
    return " ".join(word for word in words if word)


def completed(result: T, message: str, name: str = "Completed") -> T:
    """Return a flow's result, and end its run in a completed state with this message and name."""
    return cast(T, Completed(name=name, message=message, data=result))


def failed(result: T, message: str) -> T:
    """End a flow's run as Failed. Its caller gets Prefect's `FailedRun`; `tasks.public.flow_result` reads the result.

    The result cannot be the state's data: Prefect raises a failed run's data, and a TypeError if that is no exception.
    """
    error = FailedRun(message)
    vars(error)["result"] = result
    return cast(T, Failed(message=message, data=error))


def conclude_run(result: Result, name: str = "Completed") -> Result:
    """End a flow's run with the result's summary, or as Failed with its first problems. The artifacts list all."""
    if not result.problems:
        return completed(result, result.summary, name)
    subjects: dict[str, list[str]] = {}
    for subject, text in result.problems.items():
        subjects.setdefault(text[:PROBLEM_CHARACTERS_MAX], []).append(subject)
    details = "; ".join(f"{abbreviate(names)}: {text}" for text, names in list(subjects.items())[:PROBLEMS_MAX])
    return failed(result, f"{len(result.problems)} failed; {result.summary}. {details}")
