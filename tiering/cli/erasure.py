"""`tiering erase`: erase a person's data, or verify that none is left."""

from __future__ import annotations

import sys
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tiering import errors
from tiering.cli import output
from tiering.cli.common import At, Json, actor, parse_time_option
from tiering.context import backup_retention_days, open_current_stores
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.erasure.api import ErasurePlan
    from tiering.erasure.plan import DataSubject, ErasureObstacle
    from tiering.erasure.verification import ErasureProof
    from tiering.stores.opening import Stores

User = Annotated[str, typer.Option("--user", help="The person's ID exactly as stored, or `-` to read it from stdin.")]


def erase(
    user: User,
    reason: Annotated[
        str, typer.Option("--reason", help="For the certificate and audit trail; must not name the person.")
    ] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list the data and what blocks its erasure.")] = False,
    except_locked: Annotated[
        bool, typer.Option("--except-locked", help="Skip held or locked data, and certify until when.")
    ] = False,
    verify: Annotated[bool, typer.Option("--verify", help="Only scan all stores and list every trace.")] = False,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Erase a person's data from every tier and region (GDPR).

    Scans for remaining traces afterwards and writes a certificate. If any of the data is under a legal hold or an
    object lock, nothing is erased unless --except-locked is given. After a crash, run the command again to resume.
    Exits with 1 if the erasure is refused, and with 3 if traces were found or kept, or a region was not reached. See
    docs/runbooks/erasure.md.

    Examples:
        tiering erase --user u-4711 --dry-run
        tiering erase --user u-4711 --reason "request of 3 March"
    """
    from tiering.erasure import api
    from tiering.erasure.plan import DataSubject

    person = DataSubject(sys.stdin.readline().strip() if user == "-" else user)
    if not person.name:
        raise typer.BadParameter("the ID is empty", param_hint="--user")
    if not (dry_run or verify or reason.strip()):
        raise typer.BadParameter("an erasure requires a reason", param_hint="--reason")
    if person.is_mentioned_in(reason):
        raise typer.BadParameter("it is stored permanently and must not name the person", param_hint="--reason")
    with open_current_stores() as stores:
        if verify:
            _show_proof(api.verify_erasure(stores, person), as_json)
        elif dry_run:
            _show_plan(api.plan_erasure(stores, person), as_json)
        else:
            _erase(stores, person, reason, parse_time_option(at), except_locked, as_json)


def _erase(stores: Stores, person: DataSubject, reason: str, now: datetime, except_locked: bool, as_json: bool) -> None:
    from tiering.erasure import api
    from tiering.erasure.plan import ErasureRefused

    try:
        certificate = api.erase_person(
            stores,
            person,
            reason,
            actor(),
            now,
            except_locked=except_locked,
            backup_days=backup_retention_days(Path(stores.policies.file)),
        )
    except ErasureRefused as exc:
        output.emit(
            {"refused": True, "obstacles": exc.obstacles, "hint": exc.hint}, as_json, _obstacles_table(exc.obstacles)
        )
        output.note(exc.hint)
        raise typer.Exit(output.FAILED) from exc
    _erase_rejected_rows(stores, person)
    output.emit_text(certificate, as_json, f"{certificate['text']}\nCertificate: {certificate['object']}", wrap=True)
    if not certificate["complete"]:
        raise typer.Exit(output.DIFFERENCES)


def _erase_rejected_rows(stores: Stores, person: DataSubject) -> None:
    """Erase from the clients' lists on this host. On other hosts, the clients do that themselves."""
    from tiering.access.write.rejected import erase_from_files
    from tiering.settings import load_settings

    try:
        erase_from_files(load_settings().journal_dir, stores.policies, person.name)
    except errors.StoreUnavailable as exc:
        output.note(f"The next client erases the person from its rejected rows: {exc}")


def _show_plan(plan: ErasurePlan, as_json: bool) -> None:
    rows = [(f.store, f.place, f.dataset, f.row_count) for f in plan.found]
    table = output.Table("data of this person", ["store", "place", "dataset", "rows"], rows)
    places = [{"store": f.store, "place": f.place, "dataset": f.dataset, "rows": f.row_count} for f in plan.found]
    document = {"dry_run": True, "places": places, "obstacles": plan.obstacles}
    output.emit(document, as_json, table, _obstacles_table(plan.obstacles))
    if plan.obstacles:
        raise typer.Exit(output.FAILED)


def _obstacles_table(obstacles: tuple[ErasureObstacle, ...]) -> output.Table:
    rows = [(o.dataset, o.begin, o.place, o.row_count, o.reason, o.until or "when it is lifted") for o in obstacles]
    return output.Table("holds and locks", ["dataset", "unit", "place", "rows", "reason", "erasable from"], rows)


def _show_proof(proof: ErasureProof, as_json: bool) -> None:
    counts = {
        "object version": proof.objects,
        "table": proof.tables,
        "collection": proof.collections,
        "key": proof.keys,
    }
    title = f"scanned {', '.join(plural(count, noun) for noun, count in counts.items())}; traces"
    output.emit(proof, as_json, output.Table(title, ["place", "found"], [(hit.place, hit.text) for hit in proof.hits]))
    if proof.hits:
        raise typer.Exit(output.DIFFERENCES)
