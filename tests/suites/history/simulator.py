"""Run a history: apply each operation to the servers and to the model, and compare the two after every step."""

from __future__ import annotations

import re
import tempfile
from collections import Counter
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

import psycopg2

from flows.drill import dr_drill
from flows.sweep import sweep
from tests.suites.history import operations as op
from tests.suites.history.client import BEFORE_A_REPLAY, ClientOperations
from tests.suites.history.flow_calls import MOVE_FLOWS
from tests.suites.history.kill import run_killed, run_overtaken
from tests.suites.history.model import Key, Model, Violation, require
from tests.suites.history.operations import DATASETS, HOT_MONGO, HOT_PG, TABLE, WARM_MONGO, WARM_PG
from tests.suites.history.regional_world import RegionalEnvironment
from tests.suites.history.scan import MIRROR, find_copies, find_traces
from tests.suites.history.shared_world import SharedServerEnvironment
from tests.suites.history.staging import run_on_staging
from tests.suites.history.world import UPDATED_DAY, assignment_of, clock_on, day_of, read_notes, time_of
from tests.support.setups.in_place import count_exports
from tests.support.stale_reads import query_site_as_stored
from tiering.cli.lifecycle.transitions import shown_name
from tiering.errors import TieringError

NEWEST_DAY = 60_000
"""After the loss of the ledger, ages count only up to a dataset's newest row. A row on this day lifts that limit."""

UNFINISHED = re.compile("stopped halfway|has not finished|a delete or an undo (is|was) changing")
"""The sessions of a killed command can outlive it for a moment, and it then still seems to run."""

BY_APPLICATION = (op.Write, op.Reopen, op.AppDelete, op.ClientWrite, op.Replay)


@dataclass(frozen=True)
class Outcome:
    """The operations that ran, how many of each kind had an effect, and the violation by the last one, if any."""

    operations: tuple[op.Operation, ...]
    counts: Counter
    violation: Violation | None = None


def run_history(history, stack, prefect, report=lambda line: None):
    """Run a history in a new world, up to its first violation. `stack` and `prefect` are the shared servers."""
    with open_world(history.world, stack, prefect) as world:
        simulator = Simulator(world, report)
        for number, operation in enumerate(history.operations, start=1):
            report(f"{number:4} {operation}")
            try:
                simulator.step(operation)
            except Violation as violation:
                return Outcome(history.operations[:number], simulator.counts, violation)
        return Outcome(history.operations, simulator.counts)


@contextmanager
def open_world(kind, stack, prefect):
    with tempfile.TemporaryDirectory(prefix="tiering-history-") as name:
        kind, *options = kind.split("+")
        directory = Path(name)
        (kind, _, table) = kind.partition("/")
        world = (
            RegionalEnvironment(directory)
            if kind == "regions"
            else SharedServerEnvironment(directory, stack, kind == "one-database")
        )
        world.owners_table, world.has_views = table, "views" in options
        world.has_move_when = "when" in options
        world.is_in_place = "in-place" in options
        world.prefect = prefect
        with closing(world):
            world.open()
            yield world


class Simulator(ClientOperations):
    """Has a method for each operation, with its name in lower case. The method returns False if it was skipped."""

    def __init__(self, world, report):
        self.world = world
        self.model = Model(conditional_datasets=world.conditional_datasets)
        self.counts = Counter()
        self._report = report
        self._kill_at = None
        self._was_killed = False
        self._had_incident = False
        self._exit_code = 0
        for dataset in DATASETS:
            self._write_newest_row(dataset)
        self.model.finish_operation(self._read_own(), by_application=True)

    def _write_newest_row(self, dataset):
        key = Key(dataset, NEWEST_DAY, "nobody")
        self.world.write(dataset, {key: self.model.write(key)})

    def _read_own(self):
        return {key for dataset in DATASETS for key, _ in self.world.read_own(dataset)}

    def step(self, operation):
        if self.model.journaled and not isinstance(operation, (op.Replay, *BEFORE_A_REPLAY)):
            self.step(op.Replay())
        self.model.may_hold_back |= isinstance(operation, op.Move | op.Sweep | op.RunAll) or self._was_killed
        self._had_incident |= isinstance(operation, op.INCIDENTS)
        kind = type(operation).__name__.lower()
        try:
            self.counts["skipped" if getattr(self, kind)(**vars(operation)) is False else kind] += 1
            for dataset in _changed_by(operation):
                self._check_rows(dataset)
            self.model.finish_operation(self._read_own(), isinstance(operation, BY_APPLICATION))
        except Violation:
            raise
        except Exception as exc:
            raise Violation(f"a crash with {type(exc).__name__}", exc) from exc

    # -- the lifecycle ------------------------------------------------------------------------------------------

    def write(self, dataset, day, persons, waits=None):
        names = [name for name in map(self.model.name_of, persons) if name not in self.model.erasing]
        keys = [Key(dataset, day, name) for name in names]
        if keys:
            self.world.write(dataset, {key: self.model.write(key, self.model.next_value(waits)) for key in keys})
        return bool(keys)

    def reopen(self, dataset, day, persons):
        return dataset in self.model.conditional_datasets and self.write(dataset, day, persons, waits=True)

    def appdelete(self, dataset, day, persons):
        keys = self.model.own.intersection(self._select(dataset, day, persons)[0])
        if not keys or not self.model.is_healthy:
            return False
        self.world.delete_own(dataset, keys)
        self.model.delete_own(keys)
        return True

    def wait(self, days):
        self.model.today += days

    def move(self, dataset, transition, by_flow):
        transition = self.world.transition_for(dataset, transition)
        if transition == "expire":
            self.model.may_expire(dataset)
        self.model.may_move(self.model.old_rows(dataset))
        if by_flow:
            answer = self._flow(MOVE_FLOWS[transition], dataset=dataset, at=clock_on(self.model.today))
        else:
            answer = self._command("run", shown_name(transition), "--dataset", dataset, *self._at())
        for receipt in answer.get("receipts", ()):
            self.counts[f"units: {transition}"] += 1
            if transition == "expire" and receipt["state"] == "COMMITTED":
                self.model.expired(dataset, day_of(receipt["unit"]["begin"]), self._read_own())
        if transition == "hot-to-warm" and self._is_undisturbed():
            self.model.only_in_hot_store(self.model.reopened_rows(dataset))
        if self.world.is_in_place and dataset == op.TABLE:
            count = max(self.counts["units: exported in place"], count_exports(self.world.site))
            self.counts["units: exported in place"] = count  # a restore may have lowered it
        if dataset in self.model.conditional_datasets:
            self._check_waiting_rows()

    def runall(self, dataset):
        held = self._held_values()
        self.model.may_expire(dataset)
        self.model.may_move(self.model.old_rows(dataset))
        self.model.sweeps += 1
        answer = self._command("run", "--dataset", dataset, "--yes", *self._at())
        for receipt in answer.get("receipts", ()):
            self.counts["units: run without a kind"] += 1
            if receipt["transition"] == "expire" and receipt["state"] == "COMMITTED":
                self.model.expired(dataset, day_of(receipt["unit"]["begin"]), self._read_own())
        destroyed = held - self._held_values()
        require(not destroyed, "the run destroyed held rows", destroyed)
        if dataset in self.model.conditional_datasets:
            self._check_waiting_rows()

    def _is_undisturbed(self):
        """Return whether no incident, and no command that was killed, can keep a command from doing all its work."""
        return self.model.is_healthy and not self._was_killed

    def _check_waiting_rows(self):
        waiting = [copy for copy in find_copies(self.world) if self.model.waits(copy.key, copy.value)]
        moved = [copy for copy in waiting if copy.tier in ("warm", "cold")]
        require(not moved, "a waiting row has moved", moved)
        self.counts["waiting rows checked"] += len(waiting)

    def compact(self, dataset):
        self._command("compact", "--dataset", dataset)

    def rehydrate(self, dataset, day):
        span = "--from", time_of(day), "--to", time_of(day + 1)
        self._command("rehydrate", dataset, *span, "--for", "2d", *self._at())

    def sweep(self, by_flow):
        """Leftovers and Iceberg's snapshots are dated by the real clock, so they get a sweep of their own first."""
        held = self._held_values()
        self.model.sweeps += 1
        change = self._kill_at
        with self.world.on_real_clock():
            self._command("sweep")
        self._kill_at = change
        if by_flow:
            self._flow(sweep, at=clock_on(self.model.today))
        else:
            self._command("sweep", *self._at())
        destroyed = held - self._held_values()
        require(not destroyed, "the sweep destroyed held rows", destroyed)

    def undo(self, dataset, day):
        """It fails if the trash has nothing to go back to, and may be refused while an erasure is unfinished."""
        errors = ("NotFound", "HeldError") if self.model.erasing else ("NotFound",)
        answer = self._command("undo", _subject(dataset, day), *self._at(), codes=(0, 1), errors=errors)
        if "error" not in answer:
            self.model.may_undo(dataset, day)
            self.counts["units: undo"] += sum(not unit["refusal"] for unit in answer.get("units", ()))

    def _select(self, dataset, day, persons):
        """Return the keys of some persons' rows, and the condition that matches them."""
        names = [self.model.name_of(person) for person in persons]
        keys = [k for k in self.model.allowed if k.dataset == dataset and k.person in names and day in (None, k.day)]
        return keys, f"person IN ({str(names)[1:-1]})" + ("" if day is None else f" AND ts = '{time_of(day)}'")

    def update(self, day, persons):
        keys, where = self._select(TABLE, day, persons)
        if not self.model.is_healthy or self.model.erasing or any(self.model.is_held(TABLE, key.day) for key in keys):
            return False
        value = self.model.next_value(waits=False)
        answer = self._command("update", TABLE, "--set", assignment_of(value), "--where", where, *self._at())
        self.model.update(keys, value)
        self.counts.update(f"units: update in {unit['tier']}" for unit in answer["units"])
        return True

    def convert(self):
        """After a kill, a row that the application does not find may still belong to the hot tier."""
        if not self.model.is_healthy or self.model.erasing or any(dataset == TABLE for dataset, _ in self.model.holds):
            return False
        value = self.model.next_value(waits=False)
        self._command("convert", TABLE, "--set", assignment_of(value), *self._at())
        self.model.convert(TABLE, value, is_sure=not self._was_killed)
        return True

    def delete(self, dataset, day, persons):
        keys, where = self._select(dataset, day, persons)
        errors = ["HeldError"] * any(self.model.is_held(dataset, key.day) for key in keys)
        answer = self._command("delete", dataset, "--where", where, *self._at(), codes=(0, len(errors)), errors=errors)
        if "units" in answer:
            self.model.delete(keys, answer["number"])
            self.counts.update(f"units: delete from {unit['tier']}" for unit in answer["units"])
        elif answer.get("error", {}).get("type") not in ("HeldError", "NotReconciled"):
            self.model.may_delete(keys)

    def undelete(self):
        """Like `undo`, it fails if the trash is gone, and may be refused."""
        if not self.model.deletes:
            return False
        number, rows = [*self.model.deletes.items()][-1]
        errors = ("NotFound", "HeldError") if self.model.erasing else ("NotFound",)
        answer = self._command("undo", "--delete", number, *self._at(), codes=(0, 1), errors=errors)
        if answer:
            units = [unit for unit in answer.get("units", ()) if not unit["refusal"]]
            self.model.undelete(number, {day_of(unit["begin"]) for unit in units})
            self.counts["units: undelete"] += len(units)
        else:
            for key in rows:
                self.model.may_undo(key.dataset, key.day)
        return True

    def untier(self, dataset, day):
        """It changes no answer. Afterwards, the application's own table or collection has every row of its range."""
        span = () if day is None else ("--from", time_of(day), "--to", time_of(day + 1))
        answer = self._command("untier", dataset, *span, *self._at())
        self.counts.update(f"units: untier from {unit['from']}" for unit in answer.get("units", ()))
        if answer and self.model.is_healthy:
            days = {key.day for key in self.model.allowed} if day is None else {day}
            self.model.observe(dataset, days, [row for row in self.world.read_own(dataset) if row[0].day in days])
            self.model.only_in_hot_store(key for day in days for key in self.model.rows_of(dataset, day))

    def resume(self, dataset):
        """It is refused while a killed untier has left a unit half copied."""
        errors = ["PermanentError"] * self._was_killed
        self._command("untier", dataset, "--resume-tiering", codes=(0, len(errors)), errors=errors)

    def fsck(self):
        if not self.model.is_healthy:
            return False
        with self.world.on_real_clock():
            findings = self._command("fsck", "--deep", codes=(0, 3))["findings"]
        # A move that was killed after its commit leaves its source behind until the next run.
        expected = {"two_copies"} if self._was_killed else set()
        problems = [finding for finding in findings if not finding["note"] and finding["code"] not in expected]
        require(not problems, f"fsck finds {problems and problems[0]['code']}", problems)
        return True

    def kill(self, operation, change):
        self._kill_at = change
        getattr(self, type(operation).__name__.lower())(**vars(operation))
        self._kill_at = None

    def overtake(self, move, change, other):
        """Run another operation before a change of a move, and return whether the move had that many."""
        calls = []
        words = (
            "run",
            shown_name(self.world.transition_for(move.dataset, move.transition)),
            "--dataset",
            move.dataset,
            *self._at(),
            "--json",
        )
        ran = run_overtaken(self.world, words, change, lambda: calls.append(self.step(other)))
        self._result_of("run", ran)
        self._check_rows(move.dataset)
        return bool(calls)

    # -- holds and erasure --------------------------------------------------------------------------------------

    def hold(self, dataset, day):
        if "held" in self._command("hold", "place", _subject(dataset, day), "--reason", "a lawsuit"):
            self.model.holds.add((dataset, day))

    def lift(self, dataset, day):
        if (dataset, day) not in self.model.holds:
            return False
        if "lifted" in self._command("hold", "lift", _subject(dataset, day), "--reason", "settled"):
            self.model.holds.remove((dataset, day))
        return True

    def erase(self, person, others):
        names = [self.model.name_of(number) for number in (person, *others)]
        is_held = any(key.person in names and self.model.is_held(key.dataset, key.day) for key in self.model.allowed)
        words = "erase", *(f"--user={name}" for name in names), "--reason", "a request", *self._at()
        document = self._command(*words, codes=(0, 1) if is_held else (0,))
        for name, answer in zip(names, document.get("people", [document] * len(names)), strict=True):
            if answer.get("complete"):
                self.model.finish_erasure(name)
                self._check_erased({name})
            elif not answer.get("refused") and answer.get("error", {}).get("type") != "NotReconciled":
                self.model.begin_erasure(name)

    # -- restores and regions -----------------------------------------------------------------------------------

    def backup(self, point, by_flow):
        self.world.back_up(point, by_flow)
        self.model.points[point] = self.model.present()

    def drill(self, seed, by_flow):
        if not isinstance(self.world, RegionalEnvironment) or not self.world.points or self._had_incident:
            return False
        self.world.archive_present()
        if by_flow:
            self._flow(dr_drill, seed=seed)
        else:
            self._command("drill", "--seed", seed)
        return True

    def restore(self, point, stores):
        if point not in self.world.points:
            return False
        stores = set(stores)
        for pair in ({HOT_PG, WARM_PG}, {HOT_MONGO, WARM_MONGO}) if self.world.is_one_database else ():
            stores |= pair if stores & pair else set()
        answer = self.world.restore(point, stores)
        self.model.restore(stores, self.model.points[point])
        self._after_command("restore", answer)
        return True

    def loseledger(self):
        """A killed move hides rows from the application that have not moved yet, so it is finished first."""
        if not isinstance(self.world, SharedServerEnvironment) or not self.model.is_healthy or self.model.erasing:
            return False
        if self._was_killed:
            self.step(op.Move(TABLE, "hot-to-warm"))
        self.world.lose_postgres()
        self.model.lose_ledger()
        self._command("take-over", "--confirm", self._command("take-over", must_work=True)["phrase"], must_work=True)
        self._command("install", *self._at(), must_work=True)
        self._write_newest_row(TABLE)
        return True

    def mirror(self):
        """It refuses to copy a damaged object, which stays in the trash for a while after its loss was accepted."""
        may_meet_damage = self.model.is_healthy and self.world.has_damaged_object()
        answer = self._command("mirror", "--once", codes=(0, 1) if may_meet_damage else (0,))
        problems = [mirror["problem"] for mirror in answer.get("mirrors", ()) if mirror["failed"]]
        if may_meet_damage and problems:
            require(all(" sha256 is " in problem for problem in problems), "mirror fails", problems)
        else:
            self.model.mirror()

    def prunemirror(self):
        if not (self.model.is_healthy and self.model.is_mirror_enough):
            return False
        at_home = {version["Key"] for version in self.world.lake().versions("lake/")}
        self.world.lake(self.world.other).keep_only(lambda v: v["Key"] in at_home or not v["Key"].endswith(".parquet"))
        return True

    def failover(self):
        answer = self.world.fail_over()
        self.model.fail_over()
        self._after_command("failover", answer)

    def switchover(self):
        self._after_command("switchover", self.world.switch_over())

    def reconcile(self, accept_loss):
        words = "reconcile", *self._at(), *["--accept-loss"] * accept_loss
        if answer := self._command(*words, codes=(0, 3), must_work=True):
            is_consistent = accept_loss or (self._exit_code == 3) == bool(answer["losses"])
            require(is_consistent, "the exit code of reconcile contradicts its report", answer)
            self._reconciled(answer, accept_loss)
        else:
            self.model.is_reconciled = False

    def _after_command(self, kind, answer):
        """Account for a restore or a switch by the product itself, and for the reconcile at its end."""
        if answer is not None:
            self.counts[f"real {kind}"] += 1
            require(kind == "restore" or answer["reconciled"], f"the {kind} did not reconcile", answer)
            if answer.get("reconciled"):
                self.model.may_revive_expired()
                self._reconciled(answer["reconciled"], accept_loss=False)

    def _reconciled(self, answer, accept_loss):
        losses = Counter()
        for loss in answer["losses"]:
            losses[loss["dataset"], day_of(loss["unit"]) if loss["unit"] else None] += loss["row_count"]
            self._report(f"       lost: {loss}")
        for repair in answer["repairs"]:
            self._report(f"       repaired: {repair}")
        self.counts.update({"repairs": len(answer["repairs"]), "rows reported lost": losses.total()})
        self.model.reconcile(set(losses), accept_loss)
        self._check_holds()
        self._check_erased(self.model.gone)
        self.fsck()

    # -- other actors -------------------------------------------------------------------------------------------

    def stage(self, is_copy):
        if not isinstance(self.world, SharedServerEnvironment):
            return False
        self.world.stage(is_copy)
        return True

    def staged(self, commands, dataset, day):
        """Its commands may fail in any way but a crash. Production's stores must stay as they are."""
        if self.world.staging is None:
            return False
        before = self.world.shared_contents()
        for command in commands:
            for line, ran in run_on_staging(self.world, command, dataset, day, self.model.today):
                self.counts[f"staging: {'refused' if ran.code else 'done'}"] += 1
                self._report(f"       staging: {line}: exit code {ran.code} {ran.err.strip()}")
                require("Traceback" not in ran.err, "a command crashes on staging", ran.err)
        for name in DATASETS:  # first, since lost rows say more than changed objects
            self._check_rows(name)
        changed = before ^ self.world.shared_contents()
        require(not changed, "staging changed production's stores", sorted(changed))
        return True

    def newcluster(self):
        if not isinstance(self.world, SharedServerEnvironment) or not self.model.is_healthy:
            return False
        self.world.move_to_new_cluster()
        self._command("take-over", "--confirm", self._command("take-over")["phrase"])
        self.reconcile(accept_loss=False)
        return True

    def editpolicy(self, dataset, edit):
        """Under the edited policy, a query fails or is right. If `install` refuses that policy, nothing moves."""
        if not self.model.is_healthy:
            return False
        with self.world.edited_policy(dataset, edit) as (name, time_column):
            self._check_edited_rows(dataset, name, time_column)
            is_refused = self.world.tiering("install", *self._at()).code != 0
            self.counts[f"policy edits {'refused' if is_refused else 'accepted'}"] += 1
            self._check_edited_rows(dataset, name, time_column)
            for transition in ("hot-to-warm", "warm-to-cold") if is_refused else ():
                self.world.tiering("run", shown_name(transition), "--dataset", name, *self._at())
        self._command("install", *self._at())
        return True

    def damage(self, dataset, day, percent):
        if not self.world.damage(dataset, day, percent):
            return False
        self.model.damage()
        return True

    def scrub(self):
        self._command("scrub")

    # -- checks -------------------------------------------------------------------------------------------------

    def _check_rows(self, dataset):
        """Query the whole dataset or, if it has lost units, the ranges between them."""
        days = sorted({key.day for key in self.model.allowed if key.dataset == dataset})
        for is_lost, group in groupby(days, lambda day: (dataset, day) in self.model.lost_units):
            span = list(group)
            where = f"ts >= '{time_of(span[0])}' AND ts < '{time_of(span[-1] + 1)}'" if span != days else "true"
            if dataset == op.TABLE and self.world.has_views:
                self._check_view(span, where, is_lost)
            engine = ("duckdb", "auto")[self.counts["queries checked"] % 2]
            statement = f"SELECT person, ts, note FROM {dataset} WHERE {where}"
            ran = self.world.tiering("query", statement, "--json", "--engine", engine)
            if ran.code and self._was_killed and UNFINISHED.search(ran.err):
                self.counts["queries refused: unfinished work"] += 1
                self._check_stored_rows(dataset, span, statement, is_lost)
                continue
            if ran.code:
                require(is_lost or not self.model.is_reconciled, "a query fails", ran.err)
                self.counts["queries refused"] += 1
                continue
            rows = [read_notes(note)[0] for _, _, note in ran.json["rows"]]
            keys = [Key(dataset, day_of(at), person) for person, at, _ in ran.json["rows"]]
            require(keys == [key for key, _ in rows], "a row's columns are mixed up", ran.out)
            self.model.lost_units -= {(dataset, day) for day in span}
            self.model.observe(dataset, span, rows)
            self.counts["queries checked"] += 1

    def _check_stored_rows(self, dataset, days, statement, is_lost):
        """Check the rows that a killed delete or undo has left, which queries refuse to read."""
        try:
            rows = query_site_as_stored(self.world.site, statement)
        except TieringError as error:
            require(is_lost or not self.model.is_reconciled, "the stored rows cannot be read", error)
            return
        self.model.lost_units -= {(dataset, day) for day in days}
        self.model.observe(dataset, days, [read_notes(note)[0] for _, _, note in rows])

    def _check_view(self, days, where, is_lost):
        try:
            rows = self.world.read_view(where)
        except psycopg2.Error as error:
            is_unfinished = self._was_killed and UNFINISHED.search(str(error))
            require(is_unfinished or is_lost or not self.model.is_reconciled, "the view fails", error)
            self.counts["views refused"] += 1
            return
        self.model.observe(op.TABLE, days, rows)
        self.counts["views checked"] += 1

    def _check_edited_rows(self, dataset, name, time_column):
        since = time_of(UPDATED_DAY if time_column == "updated_at" else -UPDATED_DAY)
        ran = self.world.tiering("query", f"SELECT note FROM {name} WHERE {time_column} >= '{since}'", "--json")
        if ran.code:
            self._report(f"       query refused: {ran.err.strip()}")
            return
        days = {key.day for key in self.model.allowed}
        self.model.observe(dataset, days, [read_notes(note)[0] for (note,) in ran.json["rows"]])

    def _check_holds(self):
        listed = self._command("hold", "list")["holds"]
        holds = {(hold["dataset"], hold["begin"] and day_of(hold["begin"])) for hold in listed}
        require(holds >= self.model.holds, "a hold was dropped", self.model.holds - holds)
        require(holds <= self.model.holds, "a lifted hold came back", holds - self.model.holds)

    def _check_erased(self, names):
        traces = find_traces(self.world, names) if names else []
        require(not traces, "an erased person is stored", traces)

    def _held_values(self):
        copies = [copy for copy in find_copies(self.world) if copy.store != MIRROR] if self.model.holds else []
        return {(copy.key, copy.value) for copy in copies if self.model.is_held(copy.key.dataset, copy.key.day)}

    # -- commands -----------------------------------------------------------------------------------------------

    def _at(self):
        return "--at", clock_on(self.model.today)

    def _command(self, *words, codes=(0,), errors=(), must_work=False):
        """Run a command and return its JSON document, which is empty if it was killed.

        It has to exit with one of `codes`, and to raise nothing but `error`. While the model is not healthy, it may
        fail with any error message, unless it `must_work`.
        """
        words = (*words, "--json")
        change = self._kill_at
        self._kill_at = None
        ran = run_killed(self.world, words, change) if change else self.world.tiering(*words)
        if change and ran and '"NotOwner"' in ran.out and ": the lake " in ran.err:
            # Behind a relay, a lake that went back to before a take-over cannot be told from the old owner's.
            ran = self.world.tiering(*words)
        if ran is None:
            self._was_killed = True
            self.counts[f"killed: {words[0]}"] += 1
            self._report("       killed")
            return {}
        return self._result_of(words[0], ran, codes, errors, must_work)

    def _flow(self, flow, **parameters):
        """Like `_command`. A failure has the name of the command's, so that shrinking can replace the flow."""
        self.counts[f"flows: {flow.name}"] += 1
        command = "run" if flow in MOVE_FLOWS.values() else flow.name.removeprefix("dr-")
        return self._result_of(command, self.world.flow(flow, **parameters))

    def _result_of(self, command, ran, codes=(0,), errors=(), must_work=False):
        self._exit_code = ran.code
        if ran.code:
            self._report(f"       exit code {ran.code}: {ran.err.strip()}")
        is_excused = ran.code in (1, 3) and not (self.model.is_healthy or must_work)
        is_expected = ran.code in codes and ran.json.get("error", {}).get("type") in (None, *errors)
        require(is_expected or is_excused, f"{command} fails", f"exit code {ran.code}\n{ran.err}{ran.out}")
        return ran.json


def _changed_by(operation):
    """List the datasets that an operation can change. Queries are a third of a history's cost."""
    if isinstance(operation, op.Wait | op.Backup | op.Mirror | op.PruneMirror | op.Fsck | op.Stage | op.Staged):
        return ()
    if isinstance(operation, op.Update | op.Convert):
        return (TABLE,)
    return (operation.dataset,) if hasattr(operation, "dataset") else DATASETS


def _subject(dataset, day):
    return dataset if day is None else f"{dataset}/{time_of(day):%F}"
