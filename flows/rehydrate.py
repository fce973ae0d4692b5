"""The flow that copies a range of cold rows into the warm tier, as temporary read copies."""

from __future__ import annotations

from typing import Any

from prefect import State, flow, get_run_logger
from prefect.states import Completed, Failed
from prefect.task_runners import TaskRunner, ThreadPoolTaskRunner
from pydantic import AwareDatetime

from flows.lifecycle import name_run, owner, run_now
from tasks import rehydrate as tasks
from tasks.outcomes import states_of
from tiering.model.text import plural

RUNNER: TaskRunner[Any] = ThreadPoolTaskRunner(max_workers=1)
"""One unit at a time, because each is decoded in memory and locks the warm table."""


@flow(name="rehydrate", flow_run_name=name_run, task_runner=RUNNER)
def rehydrate(
    dataset: str, begin: AwareDatetime, end: AwareDatetime, keep_for: str = "7d", at: AwareDatetime | None = None
) -> State[None]:
    """Create read copies of a range's cold units in the warm tier. Another run extends and completes them.

    If objects are in Deep Archive, their restore is requested and the run ends as **Waiting for restores**. A later
    run resumes from there.

    Args:
        dataset: the dataset to read.
        begin: start of the range; whole units are copied.
        end: end of the range, exclusive.
        keep_for: how long to keep the copies: `7d`, `12h`, `1mo`.
        at: the run's time, with time zone; default: when the run was scheduled.
    """
    prepared = tasks.prepare.submit(dataset)
    prepared.result()
    units = tasks.find_units(dataset, begin, end, wait_for=[prepared])
    copied = tasks.rehydrate_unit.map([one.unit.name for one in units], units, run_now(at), keep_for, owner())

    done, problems = [], []
    for requested, ended in zip(units, states_of(copied), strict=True):
        if ended.is_completed():
            done.append(ended.result())
            get_run_logger().info("%s: %s %s", requested.unit, done[-1].state, done[-1].text)
        else:
            problems.append(f"{requested.unit}: {ended.message}")
    tasks.show_rehydrated(dataset, done)
    waiting = [one for one in done if one.state == "waiting"]
    summary = f"{plural(sum(one.until is not None for one in done), 'unit')} readable in the warm tier"
    if problems:
        return Failed(message=f"{len(problems)} failed; {summary}. {'; '.join(problems[:5])}")
    if waiting:
        return Completed(name="Waiting for restores", message=f"{summary}; {len(waiting)} waiting: {waiting[0].text}")
    return Completed(message=summary)
