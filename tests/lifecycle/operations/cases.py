"""For each operation: how a user gets to run it, what it changes, and what must refuse it.

The expectations are written from the manual. They are not derived from the declarations that they test.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

from tests.corrections.notes import COLD, DOCUMENTS, HOT, OLDER, TABLE, TODAY, WARM, time_of, unit_of
from tests.corrections.tiered_notes import DUE, PEOPLE
from tests.erasure.erasure_steps import request_for
from tests.lifecycle.operations.sites import AGES
from tests.support.setups.gateway import APP, BARS, NOW
from tiering import errors
from tiering.corrections.undo import list_deletes, undo_deletes
from tiering.corrections.updates.undo import list_updates, undo_update
from tiering.erasure.api import finish_regions, reapply_erasures
from tiering.lifecycle import Operation
from tiering.lifecycle.compliance.compliance_records import add_compliance_records
from tiering.lifecycle.integrity.marks import declare_divergence
from tiering.model.repair import RepairRequest
from tiering.model.unfinished import WorkKind
from tiering.repair.api import Repair
from tiering.repair.tables import TableComparison

HOLD, ERASURE, DIVERGENCE, COPY = "a hold", "an open erasure", "diverged stores", "a staging copy"
CHANGES = frozenset({DIVERGENCE, COPY})
DESTROYS = CHANGES | {HOLD}
RESTORES = CHANGES | {ERASURE}
REMEDIES = {"tiering take-over": "NotOwner", "tiering reconcile": "NotReconciled"}


@dataclass(frozen=True)
class Case:
    """One run of an operation.

    Attributes:
        run: the words of a command, or a function of the site. Its errors are read as those of a command.
        refused_by: the conditions under which it must change nothing.
        changes: the answers of `site.read()` that differ afterwards; None for a row that is gone.
        is_readable: whether queries work before it has run.
    """

    run: tuple | Callable
    refused_by: frozenset
    changes: dict = field(default_factory=dict)
    prepare: Callable = lambda site: None
    is_platform: bool = False
    is_readable: bool = True

    def apply(self, site):
        """Run it, and return the name of its error; empty if it has succeeded."""
        if callable(self.run):
            try:
                self.run(site)
            except errors.TieringError as exc:
                return type(exc).__name__
            return ""
        result = site.tiering(*self.run, "--json")
        if not result.code:
            return ""
        if "error" in result.json:
            return result.json["error"]["type"]
        # A command for several datasets lists each one's message instead.
        return next((name for text, name in REMEDIES.items() if text in result.out + result.err), result.err)


def notes(ages, note, people=PEOPLE, dataset=TABLE):
    changes = {}
    for age in ages:
        changes |= {(dataset, person, age): note for person in people}
    return changes


def shorten_retention(site):
    site.edit_policy("retention: 1000y", "retention: 40d")


def expire_and_regret(site):
    shorten_retention(site)
    site.ok("run", "expire", "--dataset", TABLE, "--at", TODAY)
    site.edit_policy("retention: 40d", "retention: 1000y")


def correct_a_cold_row(site):
    site.write(TABLE, COLD, ["anna"], "corrected")


def merge_a_correction(site):
    correct_a_cold_row(site)
    site.move(TABLE, "merge", at=TODAY)


def delete_an_object(site):
    site.s3().delete_object(Bucket=site.setting("lake_bucket"), Key=site.lake_keys(f"lake/{TABLE}/")[0])


def split_a_document(site):
    with site.mongo() as database:
        database[DOCUMENTS].insert_one({"_id": f"anna {COLD}", "person": "anna", "ts": time_of(COLD)})


def withhold_a_row(site):
    site.write(TABLE, DUE, ["anna"], "bad")
    site.move(TABLE, "hot-to-warm", at=TODAY)
    site.sql("ALTER TABLE visits ADD CHECK (note <> 'bad')")
    assert site.tiering("untier", TABLE, "--from", time_of(DUE), "--to", time_of(DUE - 0.1), "--at", TODAY).code == 1


def repair_from_side_copy(site):
    """The side copy is a database from before tiering, with notes that production has lost."""
    with site.stores() as stores:
        comparison = TableComparison(stores, site.side, RepairRequest("public.visits", TODAY), [], TODAY, TODAY)
        comparison.compare()
        Repair(comparison).apply(TODAY, "test")


def record_lost_erasure(site):
    with site.stores() as stores:
        add_compliance_records(stores, [request_for("bert")])


def diverge(site):
    with site.stores() as stores:
        declare_divergence(stores, "a restore")


def with_stores(function):
    def run(site):
        with site.stores() as stores:
            function(stores, TODAY, "test")

    return run


def undo_deletes_of_table(site):
    with site.stores() as stores:
        dataset = stores.policies.dataset(TABLE)
        undo_deletes(stores, dataset, list_deletes(stores, dataset), TODAY, "test", "a mistake")


def undo_update_of_table(site):
    with site.stores() as stores:
        dataset = stores.policies.dataset(TABLE)
        undo_update(stores, dataset, list_updates(stores, dataset), TODAY, "test", "a mistake")


def trim(site):
    site.ok(*TRIM)
    site.gateway.stop()  # it has stores of its own, and a recall needs none


AT = ("--at", TODAY)
DELETE_BERT = ("delete", TABLE, "--where", "person = 'bert'", *AT)
MARK_BERT = ("update", TABLE, "--set", "note = note || '+'", "--where", "person = 'bert'", *AT)
WITHOUT_BERT = notes(AGES, None, ["bert"]) | notes(AGES, None, ["bert"], DOCUMENTS)
TRIM = ("gateway", "trim", f"{APP}.{BARS}", "--unprotected", "--at", NOW)
LATER = datetime.now(UTC) + timedelta(days=3)

CASES = {
    Operation.MOVE: Case(("run", "merge", "--dataset", TABLE, *AT), CHANGES, {}, correct_a_cold_row),
    Operation.EXPIRE: Case(
        ("run", "expire", "--dataset", TABLE, *AT), DESTROYS, notes([OLDER], None), shorten_retention
    ),
    Operation.COMPACT: Case(("compact", "--dataset", TABLE), CHANGES),
    Operation.SCRUB: Case(("scrub",), CHANGES, {}, delete_an_object, is_readable=False),
    Operation.SWEEP: Case(("sweep", "--at", LATER), DESTROYS),
    Operation.SHRINK: Case(("shrink", TABLE, "--apply"), CHANGES),
    Operation.DELETE: Case(DELETE_BERT, DESTROYS, notes(AGES, None, ["bert"])),
    Operation.CONVERT: Case(
        ("convert", TABLE, "--set", "note=upper(note)", *AT), DESTROYS, notes([WARM, COLD, OLDER], "FIRST")
    ),
    Operation.UPDATE: Case(MARK_BERT, DESTROYS | {ERASURE}, notes(AGES, "first+", ["bert"])),
    Operation.DISCARD: Case(
        ("discard", TABLE, "--reason", "unused", *AT),
        DESTROYS,
        notes([WARM, COLD, OLDER], None),
        lambda site: site.sql("DROP TABLE visits CASCADE"),
    ),
    Operation.RESOLVE: Case(
        ("conflicts", DOCUMENTS, "--combine"),
        CHANGES,
        notes([COLD], "first", ["anna"], DOCUMENTS),
        split_a_document,
        is_readable=False,
    ),
    Operation.UNTIER: Case(("untier", TABLE, *AT), CHANGES),
    Operation.RESUME_TIERING: Case(
        ("untier", TABLE, "--resume-tiering", *AT), frozenset(), {}, lambda site: site.ok("untier", TABLE, *AT)
    ),
    Operation.CHANGE_WITHHELD: Case(
        ("withheld", TABLE, "--where", "true", "--set", "note = 'good'", *AT),
        DESTROYS,
        notes([DUE], "good", ["anna"]),
        withhold_a_row,
    ),
    Operation.UNDO_MOVE: Case(("undo", unit_of(TABLE, COLD), *AT), RESTORES, {}, merge_a_correction),
    Operation.UNDO_EXPIRY: Case(
        ("undo", TABLE, "--expired", *AT), RESTORES, notes([OLDER], "first"), expire_and_regret
    ),
    Operation.UNDO_DELETE: Case(
        undo_deletes_of_table, RESTORES, notes(AGES, "first", ["bert"]), lambda site: site.ok(*DELETE_BERT)
    ),
    Operation.UNDO_UPDATE: Case(
        undo_update_of_table, DESTROYS | {ERASURE}, notes(AGES, "first", ["bert"]), lambda site: site.ok(*MARK_BERT)
    ),
    Operation.REPAIR: Case(repair_from_side_copy, RESTORES, notes([HOT + 1], "first")),
    Operation.ERASE: Case(("erase", "--user", "bert", "--reason", "a request", *AT), DESTROYS, WITHOUT_BERT),
    Operation.FINISH_ERASURES: Case(with_stores(finish_regions), CHANGES),
    Operation.REAPPLY_ERASURES: Case(with_stores(reapply_erasures), DESTROYS, WITHOUT_BERT, record_lost_erasure),
    Operation.RECONCILE: Case(("reconcile", *AT), frozenset({COPY}), {}, diverge, is_readable=False),
    Operation.ADOPT: Case(("adopt", "copy"), frozenset({COPY}), {"adopted": 30}, is_platform=True),
    Operation.TRIM: Case(TRIM, CHANGES, {"trimmed": 13}, is_platform=True),
    Operation.RECALL: Case(("gateway", "recall"), frozenset({COPY}), {"trimmed": 0}, trim, is_platform=True),
}

NEXT_RUN = "the next run or `reconcile` finishes it, and each time range is whole meanwhile"
ONE_STEP = "it is one transaction"

# How the user learns that an operation has stopped halfway: from unfinished work of this kind, or why not.
WHEN_STOPPED = {
    Operation.MOVE: NEXT_RUN,
    Operation.EXPIRE: NEXT_RUN,
    Operation.COMPACT: NEXT_RUN,
    Operation.SCRUB: NEXT_RUN,
    Operation.SWEEP: NEXT_RUN,
    Operation.SHRINK: "it changes no answer",
    Operation.DELETE: WorkKind.DELETE,
    Operation.CONVERT: WorkKind.CONVERSION,
    Operation.UPDATE: WorkKind.UPDATE,
    Operation.DISCARD: WorkKind.DISCARD,
    Operation.RESOLVE: "each conflict that is left is still counted",
    Operation.UNTIER: WorkKind.UNTIER,
    Operation.RESUME_TIERING: ONE_STEP,
    Operation.CHANGE_WITHHELD: "the untier that has withheld the rows stays unfinished",
    Operation.UNDO_MOVE: WorkKind.UNDO_MOVE,
    Operation.UNDO_EXPIRY: WorkKind.UNDO_EXPIRY,
    Operation.UNDO_DELETE: WorkKind.UNDO_DELETE,
    Operation.UNDO_UPDATE: WorkKind.UNDO_UPDATE,
    Operation.REPAIR: "the table need not be a dataset, so only the audit trail shows it",
    Operation.ERASE: WorkKind.ERASURE,
    Operation.FINISH_ERASURES: NEXT_RUN,
    Operation.REAPPLY_ERASURES: "the stores stay diverged, so queries are refused",
    Operation.RECONCILE: "the stores stay diverged, so queries are refused",
    Operation.ADOPT: NEXT_RUN,
    Operation.TRIM: NEXT_RUN,
    Operation.RECALL: "the gateway gives the same answers meanwhile",
}


def expire_two_units_and_regret(site):
    site.edit_policy("retention: 1000y", f"retention: {COLD - 2}d")
    site.ok("run", "expire", "--dataset", TABLE, *AT)
    site.edit_policy(f"retention: {COLD - 2}d", "retention: 1000y")


def undo_by_number(option):
    def run(site):
        [number] = {unit[option] for unit in site.ok("undo", TABLE, "--json").json["units"]} - {None}
        site.tiering("undo", f"--{option}", number, *AT)

    return run


# The undos as commands that take several time ranges, so that they can stop between two of them.
LONGER_CASES = {
    Operation.UNDO_MOVE: Case(("undo", TABLE, "--since", "2020-01-01T00:00Z", *AT), RESTORES),
    Operation.UNDO_EXPIRY: replace(CASES[Operation.UNDO_EXPIRY], prepare=expire_two_units_and_regret),
    Operation.UNDO_DELETE: replace(CASES[Operation.UNDO_DELETE], run=undo_by_number("delete")),
    Operation.UNDO_UPDATE: replace(CASES[Operation.UNDO_UPDATE], run=undo_by_number("update")),
}
