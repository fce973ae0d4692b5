"""`tiering erase`: erase a person's data, or verify that none is left."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tiering.cli import output
from tiering.cli.common import At, Json, actor, parse_time_option
from tiering.context import open_current_stores
from tiering.erasure.plan import (
    NOBODY_FOUND,
    PEOPLE_MAX,
    SCAN_MEGABYTES_PER_SECOND,
    DataSubject,
    ErasureObstacle,
    ErasureRefused,
    OutstandingPlace,
    describe_store,
)
from tiering.model.text import plural

if TYPE_CHECKING:
    from tiering.erasure import ErasureProof
    from tiering.erasure.api import ErasurePlan
    from tiering.stores.opening import Stores

Users = Annotated[
    list[str] | None,
    typer.Option(
        "--user", help="Erase the person with this ID. Pass `-` to read the ID from stdin. You can repeat the option."
    ),
]
UsersFile = Annotated[
    Path | None,
    typer.Option(
        "--users-from",
        help="Read the IDs of the people to erase from this file, one ID per line. Pass `-` to read stdin.",
    ),
]
ScanRate = Annotated[
    int, typer.Option("--scan-rate", min=0, help="Scan at most this many MB per second. Pass 0 for no limit.")
]


@dataclass(frozen=True)
class _PersonReport:
    """What `tiering erase` prints for one person: a document for `--json`, and otherwise tables or plain text."""

    document: Any
    exit_code: int
    tables: Sequence[output.Table] = ()
    text: str = ""


def erase(
    users: Users = None,
    users_file: UsersFile = None,
    reason: Annotated[
        str,
        typer.Option(
            "--reason",
            help="Record this reason in the erasure certificate and the audit trail. The reason must not "
            "identify the person.",
        ),
    ] = "",
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run", help="List the person's data and anything that blocks its erasure, without erasing it."
        ),
    ] = False,
    except_locked: Annotated[
        bool,
        typer.Option(
            "--except-locked",
            help="Skip the data that a legal hold or S3 Object Lock protects, and erase the rest. The "
            "erasure certificate says how long any data that could not be erased stays protected.",
        ),
    ] = False,
    verify: Annotated[
        bool,
        typer.Option("--verify", help="Search all data stores for traces of the person, without erasing anything."),
    ] = False,
    scan_rate: ScanRate = SCAN_MEGABYTES_PER_SECOND,
    at: At = None,
    as_json: Json = False,
) -> None:
    """Erase a person's data from every tier and region (GDPR).

    After the erasure, Tiering searches for remaining traces of the person and writes an erasure certificate. If a legal
    hold or S3 Object Lock protects any of the data, nothing is erased unless you pass --except-locked. After a crash,
    run the command again to resume.

    You can erase several people in one run, which scans the data only once. Each person gets a separate certificate,
    numbered in the order of your list.

    The exit code is 1 if the erasure is refused. The exit code is 3 if traces of the person remain, or if a table,
    collection or region could not be searched. See docs/runbooks/erasure.md.

    Examples:
        tiering erase --user u-4711 --dry-run
        tiering erase --user u-4711 --reason "request of 3 March"
        tiering erase --users-from ids.txt --reason "requests of March"
    """
    from tiering.erasure import api
    from tiering.hooks.loader import load_platform

    people = _read_people(users or [], users_file)
    if not (dry_run or verify or reason.strip()):
        raise typer.BadParameter("an erasure requires a reason", param_hint="--reason")
    if any(DataSubject(form).is_mentioned_in(reason) for person in people for form in person.text_forms):
        raise typer.BadParameter(
            "the reason is stored permanently, so it must not name the person", param_hint="--reason"
        )
    distinct_people = list(dict.fromkeys(people))
    with open_current_stores() as stores:
        if verify:
            proofs = api.verify_erasures(stores, distinct_people, scan_rate)
            reports = [_report_proof(proofs[person]) for person in people]
            output.notes(f"Not covered: {limit}." for limit in proofs[people[0]].limits)
            _note_unsearched(proofs[people[0]].unsearched)
        elif dry_run:
            locator = api.locate_people(stores, distinct_people, scan_rate)
            plans = api.plan_erasures(stores, locator)
            _note_unsearched(api.list_unsearched(locator.survey))
            limits = load_platform().erasure_limits(stores, {person.name for person in people})
            output.notes(f"Not covered: {limit}." for limit in (*limits, *api.list_kept_copies(stores, locator)))
            reports = [_report_plan(plans[person], stores.is_one_database) for person in people]
        else:
            reports = _erase(stores, people, reason, parse_time_option(at), except_locked, scan_rate)
    _show_reports(reports, as_json, is_list=users_file is not None or len(people) > 1)
    if exit_code := max(report.exit_code for report in reports):
        raise typer.Exit(exit_code)


def _note_unsearched(places: Sequence[OutstandingPlace]) -> None:
    output.notes(f"Not searched: {place.place}: {place.text}; until {place.until}" for place in places)


def _read_people(users: Sequence[str], users_file: Path | None) -> list[DataSubject]:
    from tiering.erasure import parse_id_list

    if "-" in users and users_file == Path("-"):
        raise typer.BadParameter("only one of --user and --users-from can read stdin")
    names = [sys.stdin.readline().strip() if user == "-" else user for user in users]
    if not all(names):
        raise typer.BadParameter("the ID is empty", param_hint="--user")
    try:
        "".join(names).encode()
    except UnicodeEncodeError:
        raise typer.BadParameter("the ID is not UTF-8 text", param_hint="--user") from None
    if users_file is not None:
        try:
            names += parse_id_list(sys.stdin.buffer.read() if users_file == Path("-") else users_file.read_bytes())
        except (OSError, ValueError) as exc:
            raise typer.BadParameter(str(exc), param_hint="--users-from") from None
    if not names:
        raise typer.BadParameter("pass --user or --users-from to say whose data to erase")
    if len(names) > PEOPLE_MAX:
        raise typer.BadParameter(f"one run takes at most {PEOPLE_MAX:,} people, not {len(names):,}; split the list")
    return [DataSubject(name) for name in names]


def _show_reports(reports: Sequence[_PersonReport], as_json: bool, *, is_list: bool) -> None:
    if as_json and is_list:
        output.emit({"people": [report.document for report in reports]}, as_json)
        return
    for number, report in enumerate(reports, 1):
        if is_list:
            output.print_text(f"\nPerson {number} of {len(reports)}")
        if report.text:
            output.emit_text(report.document, as_json, report.text, wrap=True)
        else:
            output.emit(report.document, as_json, *report.tables)


def _erase(
    stores: Stores, people: Sequence[DataSubject], reason: str, now: datetime, except_locked: bool, scan_rate: int
) -> list[_PersonReport]:
    from tiering.erasure import run_erasure_request

    try:
        certificates = run_erasure_request(
            stores, people, reason, actor(), now, output.note, except_locked=except_locked, scan_rate=scan_rate
        )
    except ErasureRefused as exc:
        output.note(f"Nothing was erased. {exc.hint}")
        return [_report_refusal(obstacles, exc.hint) for obstacles in exc.obstacles_by_person]
    return [_report_certificate(certificate) for certificate in certificates]


def _report_refusal(obstacles: tuple[ErasureObstacle, ...], hint: str) -> _PersonReport:
    document = {"refused": True, "obstacles": obstacles, "hint": hint}
    return _PersonReport(document, output.FAILED, [_obstacles_table(obstacles)])


def _report_certificate(certificate: dict[str, Any]) -> _PersonReport:
    text = f"{certificate['text']}\nCertificate: {certificate['object']}"
    return _PersonReport(certificate, 0 if certificate["complete"] else output.DIFFERENCES, text=text)


def _report_plan(plan: ErasurePlan, is_one_database: bool) -> _PersonReport:
    rows = []
    for item in plan.found:
        store = describe_store(item.store, is_one_database=is_one_database)
        count = f"at least {item.row_count:,}" if item.is_minimum else item.row_count
        rows.append((store, item.place, item.dataset, count))
    table = output.Table("data of this person", ["store", "place", "dataset", "rows"], rows)
    places = [
        {"store": f.store, "place": f.place, "dataset": f.dataset, "rows": f.row_count, "is_minimum": f.is_minimum}
        for f in plan.found
    ]
    document = {"dry_run": True, "places": places, "obstacles": plan.obstacles}
    if not plan.found:
        return _PersonReport(document, 0, text=NOBODY_FOUND)
    return _PersonReport(document, output.FAILED if plan.obstacles else 0, [table, _obstacles_table(plan.obstacles)])


def _obstacles_table(obstacles: tuple[ErasureObstacle, ...]) -> output.Table:
    rows = [(o.dataset, o.begin, o.place, o.row_count, o.reason, o.until or "when it is lifted") for o in obstacles]
    return output.Table("holds and locks", ["dataset", "unit", "place", "rows", "reason", "erasable from"], rows)


def _report_proof(proof: ErasureProof) -> _PersonReport:
    counts = {
        "object version": proof.objects,
        "table": proof.tables,
        "collection": proof.collections,
        "key": proof.keys,
    }
    title = f"scanned {', '.join(plural(count, noun) for noun, count in counts.items())}; traces"
    table = output.Table(title, ["place", "found"], [(hit.place, hit.text) for hit in proof.hits])
    return _PersonReport(proof, output.DIFFERENCES if proof.hits or proof.unsearched else 0, [table])
