"""`tiering update` against the twin's own UPDATE, with kills, concurrent moves, undos, erasures and restores."""

from __future__ import annotations

from random import Random

import asyncpg

from tests.suites.history.kill import run_killed, run_overtaken
from tests.suites.history.model import require
from tests.suites.history.world import time_of
from tests.suites.twin import operations as op
from tests.suites.twin.columns import TYPES, listed, literal, quoted
from tests.suites.twin.pair import Failed, choose_range
from tests.suites.twin.queries import compare_all_rows, compare_iceberg
from tests.suites.twin.world import DUE_AFTER_DAYS
from tiering.cli.lifecycle.transitions import shown_name

TWIN = "twin"
ERASED_SYMBOL = op.SYMBOLS[1]
INTERRUPTIONS = ("kill", "kill and move", "kill and undo", "kill and restore", "overtake")
"""What happens before the n-th change of the command. It is then run again, unless it was only overtaken by moves."""


class Updates:
    """The operations of the form `updates`, for `Tables`.

    Attributes:
        updated: the number, the columns and the old and new rows of each update that can be undone.
        point: what a restore brings back of this object's state; None if there is no backup.
    """

    update_count = 0
    updated = ()
    point = None
    is_erased = False

    def update(self, day, last, seed, interruption, change):
        self.confirm_values()
        random = Random(seed)
        begin, end = choose_range(random, day, last)
        where = self.as_sql(begin, end, self.choose_filter(random, is_for_sql=True) if random.random() < 0.6 else {})
        columns = random.sample(self.others, min(len(self.others), random.randint(1, 3)))
        assignments = [f"{quoted(column)} = {self._choose_expression(column, random)}" for column in columns]
        statement = f"UPDATE {TWIN} SET {', '.join(assignments)} WHERE {where}"
        self.update_count += 1
        reason = f"number {self.update_count}"
        words = "update", self.name, *(f"--set={text}" for text in assignments), "--where", where, "--reason", reason
        words = *words[:-2], "--skipped-rows=change", *words[-2:]  # as the twin's UPDATE does
        self.report(f"       {statement}")

        row_count = self._try_on_twin(statement)
        if row_count is None:
            require(self.world.tiering(*words).code != 0, "an update passes that the twin refuses", statement)
            self.counts["refused: update, as by the twin"] += 1
            return self._compare_everything("a refused update")
        if interruption:
            self._interrupt(words, interruption, change)
        else:
            done = self.command(*words)
            require(done["row_count"] == row_count, "an update counts other rows", (statement, done, row_count))
            self.counts.update(f"units: update in {unit['tier']}" for unit in done["units"])

        select = f"SELECT {TWIN}::text AS text FROM {TWIN} ORDER BY {listed(self.key)}"
        before = self.world.fetch(select)
        self.world.execute(statement)
        pairs = [(old["text"], new["text"]) for old, new in zip(before, self.world.fetch(select), strict=True)]
        if row_count:
            self.updated = (*self.updated, (self.last_update_number(), columns, [p for p in pairs if p[0] != p[1]]))
        return self._compare_everything("an update")

    def _choose_expression(self, column, random):
        """Choose one that gives another value if it is applied twice."""
        name = quoted(column)
        type_ = TYPES[self.columns[column]]
        if type_.is_number and random.random() < 0.7:
            return f"{name} / 2"
        if type_.sql == "text" and random.random() < 0.7:
            return f"concat({name}, symbol)"
        first = literal(type_.plain[0])
        second = literal(random.choice(type_.plain[1:] + type_.hard))
        is_first = f"{name}::text = (CASE WHEN true THEN {first} ELSE {name} END)::text"
        third = "NULL" if random.random() < 0.5 else first
        cases = f"WHEN {name} IS NULL THEN {first} WHEN {is_first} THEN {second} WHEN true THEN {third}"
        return f"CASE {cases} ELSE {name} END"

    def _try_on_twin(self, statement):
        """Return how many rows the statement would change; None if it fails."""
        self.world.execute("BEGIN")
        try:
            return int(self.world.execute(statement).removeprefix("UPDATE "))
        except asyncpg.DataError, asyncpg.IntegrityConstraintViolationError:
            return None
        finally:
            self.world.execute("ROLLBACK")

    def _interrupt(self, words, interruption, change):
        if interruption == "overtake":
            self._result_of(run_overtaken(self.world, (*words, "--json"), change, self._run_moves))
            return
        if (ran := run_killed(self.world, (*words, "--json"), change)) is not None:
            self._result_of(ran)
            return
        self.counts[f"interrupted: {interruption}"] += 1
        if interruption == "kill and move":
            self._run_moves()
        elif interruption == "kill and undo":
            self._undo_interrupted_update(words[-1])
        elif interruption == "kill and restore":
            self.backup()
            self._run_again(words)
            self.restore(is_compared=False)
        self._run_again(words)

    def _run_again(self, words):
        """Repeat a killed command, and follow the remedy that it names."""
        try:
            self.command(*words)
        except Failed as refusal:
            if "the stores were reconciled" in str(refusal):
                self.counts["noticed: update before a restore"] += 1
                self._undo_interrupted_update(words[-1])
                self.command(*words)
            elif "has already made the same change" not in str(refusal):
                raise

    def _undo_interrupted_update(self, reason):
        begun = "SELECT FROM tiering.audit WHERE action = 'update' AND details ->> 'reason' = $1"
        if self.world.fetch(begun, reason, side="warm"):
            self.command("undo", "--update", self.last_update_number())
        compare_all_rows(self, "the undo of an interrupted update")

    def _run_moves(self):
        """They may fail, because the update has a unit."""
        for transition in ("hot-to-warm", "merge", "warm-to-cold"):
            day = max(self.units, default=0) + (transition == "hot-to-warm")
            at = self.instant(time_of(min(day, op.OLD_DAYS[-2]) + 1 + DUE_AFTER_DAYS[transition]))
            self.world.tiering("run", shown_name(transition), "--dataset", self.name, "--at", at)

    def last_update_number(self):
        last = "SELECT max((details ->> 'update')::int) AS number FROM tiering.audit WHERE action = 'update-begin'"
        return self.world.fetch(last, side="warm")[0]["number"]

    def undoupdate(self, change):
        if not self.updated:
            return False
        (number, columns, pairs), self.updated = self.updated[-1], self.updated[:-1]
        words = "undo", "--update", number, "--json"
        ran = run_killed(self.world, words, change) if change else None
        if ran is None:
            self.counts["interrupted: undo"] += bool(change)
            ran = self.world.tiering(*words)
        # A kill can come after the last commit, and an erasure can take all of a unit's old values.
        if not (change and "no old values" in ran.err):
            units = ran.json.get("units", ())
            if any(unit["skipped_keys"] for unit in units) and not any(unit["refusal"] for unit in units):
                require(ran.code == 1, "an undo that skips rows reports success", ran.out)
            else:
                self._result_of(ran)
        values = ", ".join(f"{quoted(column)} = (pair.old::{TWIN}).{quoted(column)}" for column in columns)
        pairs_sql = f"unnest($1::text[], $2::text[]) pair (old, new) WHERE {TWIN}::text = pair.new"
        tag = self.world.execute(
            f"UPDATE {TWIN} SET {values} FROM {pairs_sql}", *([p[n] for p in pairs] for n in (0, 1))
        )
        self.counts["rows: written after their update"] += len(pairs) - int(tag.removeprefix("UPDATE "))
        return self._compare_everything("an undone update")

    def erase(self):
        """An erasure also covers the rows that are written later with an earlier time, so none is."""
        if self.is_erased:
            return False
        require(self.command("erase", f"--user={ERASED_SYMBOL}", "--reason", "a request")["complete"], "erase", "open")
        self.world.execute(f"DELETE FROM {TWIN} WHERE symbol = $1", ERASED_SYMBOL)
        self.is_erased = True
        self.point = None  # its lake objects are destroyed
        for table in self.world.fetch("SELECT tablename FROM pg_tables WHERE schemaname = 'tier_trash'"):
            rows = self.world.fetch(f"SELECT FROM tier_trash.{table['tablename']} WHERE symbol = $1", ERASED_SYMBOL)
            require(not rows, "an erased person is in the trash", table)
        return self._compare_everything("an erasure")

    def backup(self):
        self.world.back_up_postgres()
        self.point = self.updated, dict(self.rehydrated)

    def restore(self, *, is_compared=True):
        """Take PostgreSQL back, and with it the twin. The lake keeps the files that were written since."""
        if self.point is None:
            return False
        self.world.restore_postgres()
        self.updated, self.rehydrated = self.point
        self.point = None
        self.command("reconcile")
        return self._compare_everything("a restore") if is_compared else True

    def forget_history(self, operation):
        """An undo and a restore are compared only while the columns are the same, and the trash exists."""
        if isinstance(operation, op.Alter | op.Sweep):
            self.updated = ()
            self.point = None

    def _compare_everything(self, what):
        self._read_ledger()
        compare_all_rows(self, f"the table after {what}")
        self.counts[f"compared: rows after {what}, all"] += 1
        for day in op.OLD_DAYS:
            if compare_iceberg(self, f"iceberg after {what}", time_of(day), time_of(day + 1), Random(0)):
                self.counts[f"compared: iceberg after {what}, cold"] += 1
        return True
