"""Record how the policy's jobs went when commands run them, so that the alerts do not depend on Prefect.

A command that fails while nobody is at a terminal also sends a notification.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import cached_property
from typing import TYPE_CHECKING

import typer

from tiering import errors
from tiering.cli.common import is_interactive
from tiering.model.jobs import JobRecord

if TYPE_CHECKING:
    from psycopg2.extensions import connection as Connection

    from tiering.policy.deployments import Deployment
    from tiering.recovery import Delivery

PROBLEMS_MAX = 5
REPEAT_AFTER = timedelta(days=1)


class JobLog:
    """The outcomes of the jobs that one command runs.

    A record that cannot be saved never fails the command. The job then becomes overdue.

    Attributes:
        problems: The messages of all failures, including those that belong to no job.
        has_notified: Whether the command has delivered its own notification, as a drill does.
    """

    def __init__(self) -> None:
        self.problems: list[str] = []
        self.has_notified = False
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

    def is_due(self, job: Deployment, *, at_first: bool) -> bool:
        """Return whether one of a job's times has come since it last ran. After an outage, it is due at once.

        A job that has never run is due if `at_first` is set, and otherwise waits for its first time.

        Raises:
            TieringError: The records cannot be read.
        """
        from tiering.context.jobs import find_start_of_jobs
        from tiering.policy.occurrences import find_previous_start
        from tiering.settings import load_settings
        from tiering.stores.ledger.installation import is_ledger_installed
        from tiering.stores.ledger.jobs import read_job_records, read_start_of_records

        with _open_ledger() as connection:
            if not is_ledger_installed(connection):
                cause = "Tiering is not installed in this database yet"
                raise errors.NotFound("find", "the due jobs", cause, "Run `tiering install`.")
            record = read_job_records(connection).get(job.full_name, JobRecord())
            recorded_since = read_start_of_records(connection)
        ran_at = record.failed_at or record.succeeded_at
        if record.is_transient or (at_first and ran_at is None):
            return True
        ran_at = ran_at or find_start_of_jobs(load_settings(), recorded_since)
        now = datetime.now(UTC)
        return not find_previous_start(job.schedules, now) <= ran_at <= now  # a clock may have been ahead

    def add_problems(self, problems: Sequence[object]) -> None:
        """Add the messages that are new to `problems`."""
        self.problems = list(dict.fromkeys([*self.problems, *map(str, problems)]))

    def end(self, jobs: Sequence[Deployment], problems: Sequence[object] = ()) -> None:
        """Record that these jobs have succeeded, or have failed if there are problems."""
        from tiering.stores.ledger.jobs import put_job_record

        if problems:
            self.add_problems(problems)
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

    def report_failures(self, command: str) -> None:
        """Notify of the failures, and record them, which raises the alert JobFailed until the job succeeds.

        A job that keeps failing is notified once a day.
        """
        from tiering.stores.ledger.jobs import put_job_record, read_job_records

        now = datetime.now(UTC)
        records: dict[str, JobRecord] = {}
        with suppress(errors.TieringError):
            if self._failures:
                with _open_ledger() as connection:
                    records = read_job_records(connection)
        failed = {name: records.get(name, JobRecord()) for name in self._failures}
        times = [record.notified_at for record in failed.values()]
        is_known = bool(times) and all(at and now - at < REPEAT_AFTER for at in times)
        is_sent = self.has_notified or (not is_known and _send_failure(command, self.problems))
        if not failed:
            return
        with suppress(errors.TieringError), _open_ledger() as connection:
            for name, record in failed.items():
                problem = self._failures[name]
                is_transient = isinstance(problem, errors.TransientError)
                notified_at = now if is_sent else record.notified_at
                put_job_record(
                    connection, name, JobRecord(record.succeeded_at, now, str(problem), is_transient, notified_at)
                )


def _send_failure(command: str, problems: Sequence[str]) -> bool:
    """Send a notification, and return whether it was delivered."""
    from tiering.settings import load_url

    try:
        urls = load_url("TIERING_NOTIFY_URLS")  # another setting may be the cause
    except errors.TieringError:
        return False
    from tiering.recovery import Notice, send_notification

    text = "\n".join([f"`{command}` has failed on {socket.gethostname()}.", *problems[:PROBLEMS_MAX]])
    return is_delivered(send_notification(urls, Notice("JobFailed", text, is_good=False)))


def is_delivered(deliveries: Sequence[Delivery]) -> bool:
    """Return whether there is a channel besides the log, and all have accepted. If so, the alert is not sent again."""
    problems = [delivery.problem for delivery in deliveries if delivery.channel != "log"]
    return bool(problems) and not any(problems)


@contextmanager
def open_job_log(command: str) -> Iterator[JobLog]:
    """Yield the log of a command, and report its failure unless a person at a terminal sees it.

    `command` is the name in the notification.
    """
    log = JobLog()
    try:
        yield log
    except typer.Exit, typer.BadParameter:
        raise
    except Exception as exc:
        # The message of a library's exception may contain a secret.
        log.add_problems([exc if isinstance(exc, errors.TieringError) else f"Unexpected {type(exc).__name__}."])
        raise
    finally:
        if log.problems and not is_interactive():
            log.report_failures(command)


@contextmanager
def run_as_job(command: str, flow: str, *, is_whole: bool) -> Iterator[list[object]]:
    """Run the body as a command's only job, see `JobLog.attempt`. A dry run or a part of the job does not count."""
    with open_job_log(command) as log, log.attempt(log.select(flow) if is_whole else []) as problems:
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
