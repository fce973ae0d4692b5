"""Record how the policy's jobs went when commands run them, so that the alerts do not depend on Prefect."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import cached_property
from typing import TYPE_CHECKING

from tiering import errors
from tiering.cli.common import is_interactive
from tiering.model.jobs import JobRecord

if TYPE_CHECKING:
    from psycopg2.extensions import connection as Connection

    from tiering.policy.deployments import Deployment


class JobLog:
    """The outcomes of the jobs that one command runs.

    A record that cannot be saved never fails the command. The job then becomes overdue.
    """

    def __init__(self) -> None:
        self._failures: dict[str, object] = {}

    @cached_property
    def _jobs(self) -> list[Deployment]:
        from tiering.context.jobs import list_jobs
        from tiering.settings import load_settings

        with suppress(errors.TieringError):  # a backup needs no valid policy, and a drill no database
            return list_jobs(load_settings())
        return []

    def select(self, flow: str, **parameters: object) -> list[Deployment]:
        """List the scheduled jobs of a flow that have these parameters."""
        return [job for job in self._jobs if job.flow == flow and parameters.items() <= job.parameters.items()]

    def end(self, jobs: Sequence[Deployment], problems: Sequence[object] = ()) -> None:
        """Record that these jobs have succeeded, or have failed if there are problems."""
        from tiering.stores.ledger.jobs import put_job_record

        if problems:
            self._failures |= {job.full_name: problems[0] for job in jobs}
        elif jobs:
            with suppress(errors.TieringError), _open_ledger() as connection:
                for job in jobs:
                    put_job_record(connection, job.full_name, JobRecord(datetime.now(UTC)))

    @contextmanager
    def attempt(self, jobs: Sequence[Deployment]) -> Iterator[list[object]]:
        """Run jobs in the body. They fail if it raises an error, or adds a problem to the yielded list."""
        problems: list[object] = []
        try:
            yield problems
        except errors.BadArgument:
            raise
        except errors.TieringError as exc:
            self.end(jobs, [exc])
            raise
        self.end(jobs, problems)

    def save_failures(self) -> None:
        """Record the failures, which raise the alert JobFailed until the job succeeds."""
        from tiering.stores.ledger.jobs import put_job_record, read_job_records

        if not self._failures:
            return
        with suppress(errors.TieringError), _open_ledger() as connection:
            records = read_job_records(connection)
            for name, problem in self._failures.items():
                record = replace(
                    records.get(name, JobRecord()),
                    failed_at=datetime.now(UTC),
                    problem=str(problem),
                    is_transient=isinstance(problem, errors.TransientError),
                )
                put_job_record(connection, name, record)


@contextmanager
def open_job_log() -> Iterator[JobLog]:
    """Yield the log of a command. Its failures raise no alert if a person at a terminal sees them."""
    log = JobLog()
    try:
        yield log
    finally:
        if not is_interactive():
            log.save_failures()


@contextmanager
def run_as_job(flow: str, *, is_whole: bool = True, **parameters: object) -> Iterator[list[object]]:
    """Run the body as a command's only job, see `JobLog.attempt`. A dry run or a part of the job does not count."""
    with open_job_log() as log, log.attempt(log.select(flow, **parameters) if is_whole else []) as problems:
        yield problems


@contextmanager
def _open_ledger() -> Iterator[Connection]:
    from tiering.settings import load_settings
    from tiering.stores.postgres.connection import Postgres

    with (
        closing(Postgres(load_settings().warm_pg_url, "the ledger")) as database,
        database.transaction("record", "a job", lock_timeout_ms=5000) as connection,
    ):
        yield connection
