"""The operations that write through the client: in every mode, and in a process that is killed before its flush."""

from __future__ import annotations

from tests.suites.history import operations as op
from tests.suites.history.model import Key, require
from tests.suites.history.world import read_notes
from tests.support.setups.access_client import EASY
from tests.support.setups.killed_writer import write_and_kill
from tiering import errors
from tiering.access import open_sync_access
from tiering.policy.parser import parse_policies
from tiering.settings import load_settings

BEFORE_A_REPLAY = (op.Write, op.ClientWrite, op.Delete, op.Erase, op.Lift, op.Move, op.Mirror, op.Wait, op.Sweep)
"""What may happen while a journal waits. It is replayed before any other operation."""


class ClientOperations:
    """The part of `Simulator` for these operations. They are skipped while the model is not healthy."""

    def clientwrite(self, dataset, day, persons, modes):
        if not (keys := self._keys_to_write(dataset, day, persons)):
            return False
        with self._open_client("live-journal") as access:
            for mode in modes:
                values = {key: self.model.next_value() for key in keys}
                try:
                    access.write(dataset, self.world.client_rows(dataset, values), mode=mode, budget=120)
                except errors.TieringError as error:  # such as a unit that is held, expired or kept hot
                    require(mode == "archival", f"a write in the mode {mode} fails", error)
                    self._report(f"       refused: {error}")
                    self.model.may_write(values)
                else:
                    self.counts[f"writes: {mode}"] += 1
                    for key, value in values.items():
                        self.model.write(key, value)
                if mode == "archival":
                    self.model.may_move(keys)
                    self.model.may_hold_back = True
            require(access.flush(120), "a flush fails", access.rejected())
        return True

    def killwriter(self, dataset, day, persons):
        if not (keys := self._keys_to_write(dataset, day, persons)):
            return False
        rows = self.world.client_rows(dataset, self.model.journal(keys))
        write_and_kill(self._client_settings("journal"), dataset, rows)
        return True

    def replay(self):
        if not self.model.journaled:
            return False
        with self._open_client("journal") as access:
            is_complete = access.recover(120)
            self._check_journal_files()
            listed = set(read_notes(str(access.rejected())))
        journaled_count = len(self.model.journaled)
        written_count = self.model.replay(listed)
        require(is_complete == (written_count == journaled_count), "recover reports the wrong outcome", is_complete)
        self.counts.update({"rows replayed": written_count, "rows held back": journaled_count - written_count})
        self._check_erased(self.model.gone)
        return True

    def _check_journal_files(self):
        stored = b"".join(path.read_bytes() for path in (self.world.directory / "journal").glob("*/*"))
        traces = [name for name in self.model.erased if name.encode() in stored]
        require(not traces, "a journal keeps an erased person", traces)

    def _keys_to_write(self, dataset, day, persons):
        if not self.model.is_healthy or self.model.erasing:
            return []
        return [Key(dataset, day, self.model.name_of(person)) for person in persons]

    def _client_settings(self, journal):
        with self.world.site.entered():
            return load_settings().model_copy(update={"journal_dir": self.world.directory / journal})

    def _open_client(self, journal):
        """Open a client. It has the real clock, by which every archival write is due."""
        policies = parse_policies(self.world.read_real_clock_policy(), str(self.world.directory / "policies.yaml"))
        return open_sync_access(self._client_settings(journal), policies=policies, budgets=EASY)
