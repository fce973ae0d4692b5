"""The part of the `tiering` command that keeps the logs of stores going into the vault: daemons in the foreground."""

from __future__ import annotations

import signal
import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output as out
from tiering.cli.common import Json
from tiering.model.text import one_line

if TYPE_CHECKING:
    from tiering.service import Service

Source = Annotated[str | None, typer.Option(help="main, or hot and warm where they are two servers.  [the only one]")]

app = typer.Typer(help="Keep the log of a store going into the backup bucket.", no_args_is_help=True)


@app.command("postgresql")
def stream_postgresql(
    source: Source = None,
    slot: Annotated[str, typer.Option(help="Replication slot; made when missing.")] = "tiering",
    name: Annotated[
        str, typer.Option(help="Application name; in synchronous_standby_names no acknowledged commit is ever lost.")
    ] = "tiering",
    full: Annotated[bool, typer.Option(help="Take a full backup by itself when the log has a hole.")] = True,
    as_json: Json = False,
) -> None:
    """Stream PostgreSQL's log into the bucket until SIGTERM or Ctrl-C; what was received is stored first.

    Holes and lags are told on stderr within a minute.

    Examples: `tiering stream postgresql` · `tiering stream postgresql --source warm --no-full`
    """
    from tiering.backup.postgres.service import PostgresLog

    document = run_in_foreground(PostgresLog(out.note, source, slot, name, full))
    out.emit(document, as_json, out.table_of("streamed", list(document), [list(document.values())]))


@app.command("mongodb")
def stream_mongodb(
    source: Source = None,
    full: Annotated[bool, typer.Option(help="Take a full backup by itself when the log has a hole.")] = True,
    as_json: Json = False,
) -> None:
    """Archive MongoDB's oplog into the bucket until SIGTERM or Ctrl-C: what a majority has, within a second or two.

    Holes are told on stderr. Where there is no backup yet that the oplog could continue, one is taken. After a restore
    the server has another history, which is archived beside the old one.

    Examples: `tiering stream mongodb` · `tiering stream mongodb --source warm --no-full`
    """
    from tiering.backup.mongo.service import MongoLog

    document = run_in_foreground(MongoLog(out.note, source, full))
    out.emit(document, as_json, out.table_of("archived", list(document), [list(document.values())]))


def wal_push(
    path: Annotated[Path, typer.Argument(help="The file, as PostgreSQL writes it for %p.")],
    source: Annotated[str, typer.Option(help="main, or hot and warm where they are two servers.")] = "main",
    as_json: Json = False,
) -> None:
    """Store one finished file of the log: archive_command = 'tiering wal-push %p'. Never replaces what is stored.

    Example: `tiering wal-push pg_wal/000000010000000000000002`
    """
    from tiering.backup.catalogue import Catalogue
    from tiering.backup.postgres.wal.stream import push
    from tiering.backup.vault.opening import vault_of
    from tiering.settings import load_recovery_settings

    done = push(Catalogue(vault_of(load_recovery_settings())), source, path)
    out.emit({"file": path.name, "done": done}, as_json, out.table_of("", ["file", "done"], [[path.name, done]]))


def wal_fetch(
    name: Annotated[str, typer.Argument(help="Of the file, as PostgreSQL writes it for %f.")],
    path: Annotated[Path, typer.Argument(help="Where to put it, as PostgreSQL writes it for %p.")],
    source: Annotated[str, typer.Option(help="main, or hot and warm where they are two servers.")] = "main",
) -> None:
    """Deliver one file of the log: restore_command = 'tiering wal-fetch %f %p', e.g. of a standby.

    Ends with 0: delivered and checked. 1: the bucket was asked, and the log ends before this file. 200: everything
    else; PostgreSQL then stops, and does not take an outage or a hole for the end of the log.

    Example: `tiering wal-fetch 000000010000000000000002 /tmp/000000010000000000000002`
    """
    from tiering.backup.catalogue import Catalogue
    from tiering.backup.postgres.wal.fetch import CANNOT_TELL, fetch
    from tiering.backup.vault.opening import vault_of
    from tiering.settings import load_recovery_settings

    try:
        is_delivered = fetch(Catalogue(vault_of(load_recovery_settings())), source, name, path)
    except (errors.TieringError, OSError) as exc:
        out.say_error(exc, False)
        sys.exit(CANNOT_TELL)
    sys.exit(0 if is_delivered else 1)


def run_in_foreground(service: Service) -> dict[str, object]:
    """Run a service until SIGTERM or Ctrl-C, with a status line on a terminal; return what it did."""
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    ended = threading.Event()
    teller = threading.Thread(target=_tell_progress, args=(service, ended), name="progress")
    teller.start()
    try:
        service.run(stop)
    finally:
        ended.set()
        teller.join()
    return service.result()


def _tell_progress(service: Service, ended: threading.Event) -> None:
    if not sys.stderr.isatty():
        return
    while not ended.wait(1.0):
        sys.stderr.write(f"\r\x1b[K{one_line(service.status())}")
        sys.stderr.flush()
    sys.stderr.write("\n")
