"""Helpers that all of Tiering's Prefect flows use to handle a run's parameters, current time, name and result.

A flow is written like this. Prefect's form shows the descriptions under `Args`, so every parameter needs one.

    @flow(name="sweep", flow_run_name=name_run)
    def sweep(at: AwareDatetime | None = None) -> FlowResult:
        ...
        return conclude_run(FlowResult("3 copies deleted", 3))

That run is named `sweep 2026-11-22 21:30Z`, and when it has ended `sweep 2026-11-22 21:30Z: 3 copies deleted`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, cast

from prefect import Flow, runtime
from prefect.exceptions import FailedRun
from prefect.states import Cancelled, Completed, Failed

from tasks.outcomes import rename_run
from tasks.parameters import TieringFlow
from tiering.model.results import FlowResult
from tiering.model.text import abbreviate, one_line

SUBJECTS = ("data_class", "dataset", "store", "market")
"""The parameters that say what a run works on."""
PROBLEMS_MAX = 5
PROBLEM_CHARACTERS_MAX = 400
OUTCOME_CHARACTERS_MAX = 80
_CLAUSE_END = re.compile(r"; |\. |\n")


def flow[**P, T](**options: Any) -> Callable[[Callable[P, T]], Flow[P, T]]:
    """Prefect's `@flow`, for a flow whose runs inherit empty parameters from their deployment."""
    return lambda function: TieringFlow(function, **options)


def run_now(at: datetime | None) -> datetime:
    """Return the run's `now`: the given time, or else the scheduled start, which does not change across retries."""
    return datetime.fromtimestamp((at or runtime.flow_run.scheduled_start_time).timestamp(), UTC)


def owner() -> str:
    """Return the name of this run for leases and the audit trail."""
    return f"{runtime.flow_run.name} ({runtime.flow_run.id})"


def name_run() -> str:
    """Name a run after its flow, subject and time: `warm-to-cold market_data 2026-11-22 17:00Z`."""
    parameters = runtime.flow_run.parameters
    subject = "/".join(str(parameters[name]) for name in SUBJECTS if parameters.get(name))
    if not subject and "data_class" in parameters:
        subject = "everything"
    return dated_name(f"{runtime.flow_run.flow_name} {subject}".strip())


def name_run_as(template: str) -> Callable[[], str]:
    """Return a `flow_run_name` that fills a template with the run's parameters, and adds its time."""
    return lambda: dated_name(template.format_map(runtime.flow_run.parameters))


def dated_name(title: str) -> str:
    """Add the run's time to a title, and whether that is pretended or the run is a dry run."""
    parameters = runtime.flow_run.parameters
    if parameters.get("at"):
        title += " pretending it is"
    name = f"{one_line(title)} {run_now(parameters.get('at')):%Y-%m-%d %H:%M}Z"
    return f"{name} (dry run)" if parameters.get("dry_run") else name


def add_outcome_to_name(message: str) -> None:
    """Append the first clause of a message to the run's name, because Prefect's list of runs shows no messages.

    Only the server's record changes, so `owner` stays the same.
    """
    clause = one_line(_CLAUSE_END.split(message, maxsplit=1)[0])
    if len(clause) > OUTCOME_CHARACTERS_MAX:
        clause = f"{clause[: OUTCOME_CHARACTERS_MAX - 1]}…"
    if runtime.flow_run.id:
        rename_run(runtime.flow_run.id, f"{runtime.flow_run.name}: {clause}")


def completed[T](result: T, message: str, name: str = "Completed", *, outcome: str = "") -> T:
    """Return a flow's result, and end its run in a completed state with this message and name.

    The run's own name gets `outcome`, by default the message's first clause.
    """
    add_outcome_to_name(outcome or message)
    return cast(T, Completed(name=name, message=message, data=result))


def failed[T](result: T, message: str, *, outcome: str = "") -> T:
    """End a flow's run as Failed. Its caller gets Prefect's `FailedRun`; `tasks.public.flow_result` reads the result.

    The result cannot be the state's data: Prefect raises a failed run's data, and a TypeError if that is no exception.
    """
    add_outcome_to_name(outcome or message)
    error = FailedRun(message)
    vars(error)["result"] = result
    return cast(T, Failed(message=message, data=error))


def cancel_unapproved[T]() -> T | None:
    """End a flow's run as Cancelled, because its plan was not approved."""
    add_outcome_to_name("not approved")
    return cast(None, Cancelled(message="not approved: nothing was changed"))


def conclude_run[Result: FlowResult](result: Result, name: str = "Completed", *, outcome: str = "") -> Result:
    """End a flow's run with the result's summary, or as Failed with its first problems. The artifacts list all."""
    if not result.problems:
        return completed(result, result.summary, name, outcome=outcome)
    # Subjects are grouped by message, so that one outage does not crowd out the other problems.
    subjects: dict[str, list[str]] = {}
    for subject, text in result.problems.items():
        subjects.setdefault(text[:PROBLEM_CHARACTERS_MAX], []).append(subject)
    details = "; ".join(f"{abbreviate(names)}: {text}" for text, names in list(subjects.items())[:PROBLEMS_MAX])
    failures = f"{len(result.problems)} failed"
    return failed(
        result, f"{failures}; {result.summary}. {details}", outcome=f"{failures}, {outcome or result.summary}"
    )
