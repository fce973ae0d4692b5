"""Options and helpers that several commands share."""

from __future__ import annotations

import getpass
import re
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.model import Dataset, Unit
from tiering.model.table_time import on_clock
from tiering.model.text import format_time, one_line
from tiering.policy.instants import parse_instant
from tiering.policy.spans import unit_bounds

if TYPE_CHECKING:
    from tiering.process.service import Service
    from tiering.stores.opening import Stores

Json = Annotated[bool, typer.Option("--json", help="Print the result as one JSON document.")]
Sessions = Annotated[
    bool,
    typer.Option(
        help="Also restore the user sessions in Redis. This logs users in again who logged out after the backup."
    ),
]
Cluster = Annotated[
    str,
    typer.Option(
        metavar="<id>",
        help="If the backups come from several PostgreSQL clusters, use the cluster with this ID. `tiering "
        "backups` lists the cluster IDs.",
    ),
]
DataClassOption = Annotated[
    str | None,
    typer.Option(
        "--class",
        metavar="<class>",
        help="Include only the tables and collections of this data class (a group that is defined in the policy file).",
    ),
]
OneDataset = Annotated[
    str | None,
    typer.Option(
        "--dataset",
        metavar="<dataset>",
        help="Limit the command to this table, collection or set of files, as named in the policy file.",
    ),
]
At = Annotated[
    str | None,
    typer.Option(
        "--at",
        metavar="<time>",
        help="Treat this as the current time, for example 2026-11-22T08:00Z. Setting the time does not make "
        "the run a simulation: changes are real and happen now.",
    ),
]
PreviewAt = Annotated[
    str | None,
    typer.Option(
        "--at",
        metavar="<time>",
        help="Calculate the result as if it were this time, for example 2026-11-22T08:00Z. No data is changed.",
    ),
]
ApplyAt = Annotated[
    str | None,
    typer.Option(
        "--at",
        metavar="<time>",
        help="Preview what would be due at this time, for example 2026-11-22T08:00Z. With --apply, changes "
        "are real and happen now.",
    ),
]
Reason = Annotated[
    str,
    typer.Option(
        "--reason",
        help="Record this reason permanently in the audit trail. Do not include personal data in the reason.",
    ),
]
Yes = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation if --at is in the future.")]


def actor() -> str:
    """Return the name that the audit trail records for the current user."""
    try:
        return f"tiering ({getpass.getuser()})"
    except KeyError, OSError:  # a user id without a name, as in many containers
        return "tiering"


def parse_unit(stores: Stores, text: str) -> Unit:
    """Parse the name of a dataset's time range, such as `orders/2024-01-05`, into a Unit.

    The name may also have an hour and a version number, as in `orders/2024-01-05T08/g2`. The version is ignored.

    Raises:
        BadArgument: The dataset is unknown, the date is invalid, or no time range starts at that date.
    """
    parts = text.split("/")
    dataset = stores.policies.dataset(parts[0])
    example = dataset or next(iter(stores.policies.datasets), None)
    hint = (
        "Write a time range (unit) as `tiering explain` shows it, such as "
        f"{example.name if example else 'DATASET'}/2024-01-05."
    )
    if dataset is None or len(parts) not in (2, 3):
        raise errors.BadArgument(
            "read unit name",
            text,
            "the name must have the form DATASET/DATE, with a dataset from the policy file",
            hint,
        )
    try:
        begin = datetime.strptime(parts[1], "%Y-%m-%dT%H" if "T" in parts[1] else "%Y-%m-%d").replace(tzinfo=UTC)
    except ValueError:
        raise errors.BadArgument("read unit name", text, f"{parts[1]!r} is not a date", hint) from None
    bounds = unit_bounds(begin, dataset.unit)
    if bounds[0] != begin:
        from tiering.lifecycle.planning import read_grid

        with suppress(errors.NotFound):  # without a ledger there are no other units
            for known in read_grid(stores, dataset).known:  # a user's partitions may begin at local midnight
                if (unit := Unit(dataset.name, *known)).name == f"{parts[0]}/{parts[1]}":
                    return unit
        cause = f"no time range starts on that date, because the ranges of {dataset.name} are {dataset.unit} long"
        raise errors.BadArgument("read unit name", text, cause, f"Did you mean {bounds[0]:%Y-%m-%d}?")
    return Unit(dataset.name, *bounds)


def parse_time_option(text: str | None, option: str = "--at") -> datetime:
    """Parse the value of a command-line option such as --at into a datetime. Return the current time for None.

    Raises:
        BadParameter: The value is not a timestamp, or has no time zone.
    """
    if text is None:
        return datetime.now(UTC)
    try:
        return parse_instant(text)
    except errors.BadArgument as exc:
        raise typer.BadParameter(f"{text!r}: {exc.cause}. {exc.hint}", param_hint=option) from None


def parse_bound(dataset: Dataset, text: str | None, option: str) -> datetime | None:
    """Parse the value of --from or --to, which is a timestamp or a plain date, into a time for `dataset`.

    A plain date means midnight UTC. If the dataset stores local times, a timestamp is converted to that local time.
    """
    if text is not None and re.fullmatch(r"\d{4}-\d\d-\d\d", text):
        return parse_time_option(f"{text}T00:00Z", option)
    return None if text is None else on_clock(dataset, parse_time_option(text, option))


def is_option_given(context: typer.Context, name: str) -> bool:
    """Return whether the user passed the option `name` explicitly, even if its value equals the default."""
    source = context.get_parameter_source(name)
    return source is not None and source.name != "DEFAULT"


def is_interactive() -> bool:
    """Return whether a person at a terminal can answer a question."""
    return bool(sys.stdin) and sys.stdin.isatty() and sys.stderr.isatty()


def confirm_deletion(question: str, verb: str = "deleted") -> None:
    """Ask a yes/no question on the terminal, and exit with code 1 unless the answer is yes."""
    output.note(f"{question} [y/N]")
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        output.exit_on_problems([f"Cancelled; nothing was {verb}."])


def confirm_future(now: datetime, yes: bool, verb: str, preview: Callable[[], output.Table]) -> None:
    """If --at is in the future, show what the command would destroy and ask for confirmation.

    Nothing is asked with --yes or without a terminal, so scripts continue.

    Raises:
        Exit: the answer was not yes.
    """
    if yes or now <= datetime.now(UTC) or not is_interactive():
        return
    table = preview()
    if not table.rows:
        return
    with redirect_stdout(sys.stderr):  # stdout is for the result
        output.emit(None, False, table)
    confirm_deletion(f"--at {format_time(now)} is in the future. {verb} these now?")


def run_in_foreground(service: Service) -> dict[str, object]:
    """Run a service until SIGTERM or Ctrl-C, with a status line on a terminal; return its result."""
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    ended = threading.Event()
    status = threading.Thread(target=_show_status, args=(service, ended), name="progress")
    status.start()
    try:
        service.run(stop)
    finally:
        ended.set()
        status.join()
    return service.result()


def _show_status(service: Service, ended: threading.Event) -> None:
    if not sys.stderr.isatty():
        return
    while not ended.wait(1.0):
        sys.stderr.write(f"\r\x1b[K{one_line(service.status())}")
        sys.stderr.flush()
    sys.stderr.write("\n")
