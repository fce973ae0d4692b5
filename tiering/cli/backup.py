"""Commands for backups, WAL and oplog archiving, and point-in-time recovery."""

from __future__ import annotations

import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tiering import errors
from tiering.cli import output as out
from tiering.cli.common import Json, actor, run_in_foreground
from tiering.model.backup import BackupKind, BackupState, StoreName

if TYPE_CHECKING:
    from tiering.backup.catalogue import Catalogue
    from tiering.model.backup import BackupStrategy, CatalogueEntry
    from tiering.policy.backups import Due
    from tiering.settings import Settings

Only = Annotated[StoreName | None, typer.Option("--store", help="Only this store.")]
GRACE = timedelta(hours=1)
backups_app = typer.Typer(help="Backups: what there is, what comes next, what may go.", invoke_without_command=True)
_RETENTION_HEADS = ["store", "source", "backup", "verdict", "why"]
Source = Annotated[str | None, typer.Option(help="main, or hot and warm where they are two servers.  [the only one]")]
stream_app = typer.Typer(help="Keep the log of a store going into the backup bucket.", no_args_is_help=True)


@backups_app.callback()
def backups(context: typer.Context, store: Only = None, as_json: Json = False) -> None:
    """List backups with state, size and age; what comes next by schedule; gaps of the logs.

    A backup is UPLOADED, then VERIFIED (every byte was read), then PROVEN (a server was started on it and found right).

    Examples: `tiering backups` · `tiering backups --store postgresql --json` · `tiering backups retention`
    """
    if context.invoked_subcommand is not None:
        return
    from tiering.backup import api as kit

    now = datetime.now(UTC)
    settings, catalogue = kit.opened()
    strategy = kit.strategy_of(settings)
    entries = catalogue.entries(store)
    due, gaps = _due(strategy, entries, now, store), kit.gaps_of(catalogue, entries)
    document = {"now": now, "backups": [_document_of(entry) for entry in entries], "due": due, "gaps": gaps}
    tables = [_entries_table(entries, now), _due_table(due)]
    if gaps:
        tables.append(out.table_of("gaps", ["store", "source", "what"], [(g.store, g.source, g.text) for g in gaps]))
    out.emit(document, as_json, *tables)


@backups_app.command("retention")
def retention(
    store: Only = None,
    apply: Annotated[bool, typer.Option("--apply", help="Let go what may go; else it is only said.")] = False,
    as_json: Json = False,
) -> None:
    """Say for every backup and the log why it is kept or may go; with --apply, let go.

    Nothing goes that a promised moment needs, nor the last proven backups, nor anything while the clock is in doubt.

    Examples: `tiering backups retention` · `tiering backups retention --store postgresql --apply`
    """
    from tiering.backup import api as kit

    now = datetime.now(UTC)
    settings, catalogue = kit.opened()
    with out.progress("retention") as advance:
        outcomes = kit.retain(settings, catalogue, now, actor(), apply=apply, store=store, progress=advance)
    if apply:
        _mirror(settings, catalogue)
    document, rows = [], []
    for outcome in outcomes:
        plan = outcome.plan
        document.append(
            {
                "store": plan.store, "source": plan.source, "refused": plan.refused, "skipped": outcome.skipped,
                "is_applied": outcome.is_applied, "freed_bytes": outcome.freed_bytes, "leftovers": outcome.leftovers,
                "backups": [
                    {"backup_id": v.entry.backup.backup_id, "is_kept": v.is_kept, "reasons": v.reasons}
                    for v in plan.backups
                ],
                "logs_kept": sum(v.is_kept for v in plan.logs), "logs_removed": len(plan.removed_logs),
            }
        )  # fmt: skip
        rows += [
            (plan.store, plan.source, v.entry.backup.backup_id, "kept" if v.is_kept else "goes", "; ".join(v.reasons))
            for v in plan.backups
        ]
        text = f"{len(plan.logs) - len(plan.removed_logs)} stretches kept, {len(plan.removed_logs)} go"
        rows += [(plan.store, plan.source, "log", "", text)] if plan.logs else []
        for problem in filter(None, (plan.refused, outcome.skipped)):
            out.note(f"{plan.store}/{plan.source}: nothing goes: {problem}")
    title = "let go" if apply else "would go (add --apply)"
    out.emit({"now": now, "retention": document}, as_json, out.table_of(title, _RETENTION_HEADS, rows))


def backup(
    store: Annotated[StoreName, typer.Argument(help="What to back up.")],
    kind: Annotated[BackupKind, typer.Option(help="How much of it.")] = BackupKind.FULL,
    source: Annotated[str | None, typer.Option(help="Which server: main, hot or warm.  [every one]")] = None,
    proof: Annotated[bool, typer.Option("--prove/--no-prove", help="Start a server on it, and look.")] = True,
    as_json: Json = False,
) -> None:
    """Take a backup now, read it back, and prove it by starting a server on it.

    Examples: `tiering backup postgresql` · `tiering backup postgresql --kind incremental --no-prove`
    """
    from tiering.backup import api as kit
    from tiering.backup.sources import MAIN, sources_of

    settings, catalogue = kit.opened()
    taken = []
    for source_name in [source] if source else list(sources_of(settings, store)) or [MAIN]:
        backups = kit.backups_of(catalogue, store, source_name, settings.scratch_dir)
        with out.progress(f"backing up {store}/{source_name}") as advance:
            new_backup = kit.take(settings, catalogue, store, kind, source_name, datetime.now(UTC), _counted(advance))
        with out.progress(f"verifying {new_backup.backup_id}") as advance:
            backups.verify(new_backup, datetime.now(UTC), _counted(advance))
        if proof:
            with out.progress(f"proving {new_backup.backup_id}") as advance:
                backups.prove(new_backup, datetime.now(UTC), _counted(advance))
        taken.append(catalogue.entry(new_backup.backup_id))
    _mirror(settings, catalogue)
    out.emit({"backups": [_document_of(entry) for entry in taken]}, as_json, _entries_table(taken, datetime.now(UTC)))


def verify(
    backup_id: Annotated[str | None, typer.Argument(help="Of one backup.  [the newest of each source]")] = None,
    store: Only = None,
    proof: Annotated[bool, typer.Option("--prove", help="Also start a server on it, and look.")] = False,
    as_json: Json = False,
) -> None:
    """Read every byte of a backup and of the log it needs; with --prove start a server on it. Exit code 3: it is bad.

    Examples: `tiering verify` · `tiering verify 20261123T020000Z-full-0a1b2c --prove` · `tiering verify --store redis`
    """
    from tiering.backup import api as kit

    settings, catalogue = kit.opened()
    newest = {(entry.backup.store, entry.backup.source): entry for entry in catalogue.entries(store)}
    chosen = [catalogue.entry(backup_id)] if backup_id else list(newest.values())
    if not chosen:
        raise errors.NotFound("verify", str(store or "backups"), "there is none", "Take one: `tiering backup STORE`.")
    problems: list[errors.TieringError] = []
    for entry in chosen:
        backups = kit.backups_of(catalogue, entry.backup.store, entry.backup.source, settings.scratch_dir)
        with out.progress(f"verifying {entry.backup.backup_id}") as advance:
            try:
                backups.verify(entry.backup, datetime.now(UTC), _counted(advance))
                if proof:
                    backups.prove(entry.backup, datetime.now(UTC), _counted(advance))
            except (errors.VerificationError, errors.NotFound) as exc:
                problems.append(exc)
    _mirror(settings, catalogue)
    after = [catalogue.entry(entry.backup.backup_id) for entry in chosen]
    document = {"backups": [_document_of(entry) for entry in after], "problems": [str(problem) for problem in problems]}
    out.emit(document, as_json, _entries_table(after, datetime.now(UTC)))
    for problem in problems:
        out.note(str(problem))
    if problems:
        raise typer.Exit(out.DIFFERENCES)


def restore(
    store: Annotated[StoreName, typer.Option(help="What to bring back.")],
    into: Annotated[
        str, typer.Option(help="An empty directory (postgresql), or a server: its URL, or env:NAME of it.")
    ],
    to: Annotated[str, typer.Option(help="`latest`, an instant with time zone, or a log position.")] = "latest",
    source: Annotated[str, typer.Option(help="Which server's backups: main, hot or warm.")] = "main",
    backup_id: Annotated[
        str | None, typer.Option("--backup", help="Begin with this one.  [the newest fitting]")
    ] = None,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="What lives on that server may be replaced.")] = False,
    as_json: Json = False,
) -> None:
    """Bring a store back to an exact moment, somewhere that is empty.

    A directory with something in it, or a server with data on it, is refused. For a drill, or to recover several stores
    at once, there are `tiering drill` and `tiering recover`.

    Examples: `tiering restore --store postgresql --to 2026-11-22T08:00:00Z --into /srv/restored` ·
    `tiering restore --store mongodb --to latest --into env:RESTORE_URL`
    """
    from tiering.backup import api as kit
    from tiering.backup.interface import RestoreRequest
    from tiering.settings import load_url

    _check_moment(to)
    settings, catalogue = kit.opened()
    place = load_url(into.removeprefix("env:")).get_secret_value() if into.startswith("env:") else into
    with out.progress(f"restoring {store}/{source}") as advance:
        request = RestoreRequest(to, place, datetime.now(UTC), overwrite, backup_id, _counted(advance))
        done = kit.backups_of(catalogue, store, source, settings.scratch_dir).restore(request)
    out.emit({"restored": store, "source": source, "to": to, "what": done}, as_json, _restored_table(store, done))


def _check_moment(to: str) -> None:
    """Refuse an instant without time zone before anything is opened: nobody knows which moment it is."""
    try:
        moment = datetime.fromisoformat(to)
    except ValueError:
        return
    if moment.utcoffset() is None:
        raise typer.BadParameter(f"{to!r} has no time zone; write it like {to}Z", param_hint="--to")


def _mirror(settings: Settings, catalogue: Catalogue) -> None:
    """Bring the table in PostgreSQL up to date; the bucket is the truth, so that a server that is away is only told."""
    from tiering.backup import api as kit

    try:
        kit.mirror(settings, catalogue)
    except (errors.TransientError, errors.PermanentError) as exc:
        out.note(f"tiering.backup, the mirror in PostgreSQL, was not brought up to date: {exc}")


def _counted(advance: Any) -> Any:
    return lambda count, text="": advance(count, text)


def _due(strategy: BackupStrategy, entries: list[CatalogueEntry], now: datetime, store: StoreName | None) -> list[Due]:
    from tiering.policy.backups import due_next

    due: list[Due] = []
    for store_strategy in strategy.stores:
        if store in (None, store_strategy.store):
            begun = [
                (entry.backup.kind, entry.backup.began_at)
                for entry in entries
                if entry.backup.store is store_strategy.store and entry.state is not BackupState.FAILED
            ]
            due += due_next(store_strategy, begun, now, GRACE)
    return due


def _document_of(entry: CatalogueEntry) -> dict[str, object]:
    backup = entry.backup
    return {
        "backup_id": backup.backup_id, "store": backup.store, "source": backup.source, "kind": backup.kind,
        "state": entry.state, "parent_id": backup.parent_id, "began_at": backup.began_at, "ended_at": backup.ended_at,
        "begins": backup.begins, "ends": backup.ends, "size_bytes": backup.size_bytes,
        "stored_bytes": backup.stored_bytes, "proven_at": entry.proven_at, "problem": entry.problem,
    }  # fmt: skip


def _entries_table(entries: list[CatalogueEntry], now: datetime) -> Any:
    heads = ["store", "source", "backup", "state", "size", "stored", "age", "rests on", "problem"]
    rows = [
        (
            entry.backup.store, entry.backup.source, entry.backup.backup_id, entry.state,
            out.bytes_shown(entry.backup.size_bytes), out.bytes_shown(entry.backup.stored_bytes),
            _age(now - entry.backup.ended_at), entry.backup.parent_id or "", entry.problem,
        )
        for entry in entries
    ]  # fmt: skip
    return out.table_of("backups", heads, rows)


def _due_table(due: list[Due]) -> Any:
    rows = [(item.store, item.kind, item.next_at, "MISSING" if item.is_overdue else "") for item in due]
    return out.table_of("next", ["store", "kind", "at", "the last one"], rows)


def _restored_table(store: StoreName, done: str) -> Any:
    return out.table_of("restored", ["store", "what"], [(store, done)])


def _age(age: timedelta) -> str:
    hours = age.total_seconds() / 3600
    return f"{hours / 24:.1f} d" if hours >= 48 else f"{hours:.1f} h"


@stream_app.command("postgresql")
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


@stream_app.command("mongodb")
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
