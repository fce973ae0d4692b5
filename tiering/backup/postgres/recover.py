"""PostgreSQL as drills and recoveries see it: base, increment and log, brought back on a server of its own."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, cast

from tiering import errors
from tiering.backup.catalogue import Catalogue
from tiering.backup.plan.wal import Target, TargetKind
from tiering.backup.postgres import restore as restore_postgres
from tiering.backup.postgres.verify import check_reached
from tiering.backup.postgres.wal.archive import judge
from tiering.backup.recoverer import Recoverer, Restored
from tiering.backup.stores.postgres.inspect import inspect
from tiering.backup.stores.postgres.programs import PgTools
from tiering.model.backup import StoreName, lsn_text
from tiering.model.recovery import Beat, Defect, Window
from tiering.stores.mongo.server.connection import with_database
from tiering.stores.postgres.connection import Postgres
from tiering.stores.servers.heartbeat import PostgresBeats
from tiering.stores.servers.scratch import ScratchPostgres
from tiering.stores.servers.shapes import postgres_shape

BEATS_MAX = 200_000


@dataclass(frozen=True)
class PostgresRecoverer(Recoverer):
    """See `Recoverer`. Places are data directories.

    Attributes:
        tools: PostgreSQL's programs.
        scratch: starts isolated servers on restored directories.
    """

    catalogue: Catalogue
    source: str
    tools: PgTools
    scratch: ScratchPostgres
    store: StoreName = StoreName.POSTGRESQL

    def window(self) -> Window:
        """See `Recoverer.window`."""
        with self.scratch.directory() as near:
            begins, ends = restore_postgres.window(self.catalogue, self.source, self.tools, near)
        report = judge(self.catalogue, self.source, self.newest().backup.incarnation)
        gaps = [f"no log from {lsn_text(gap.begins)} to {lsn_text(gap.ends)}" for gap in report.gaps]
        return Window(self.store, self.source, begins, ends, gap=report.needs_full or "; ".join(gaps))

    @contextmanager
    def restore(self, at: datetime) -> Iterator[Restored]:
        """See `Recoverer.restore`."""
        with self.scratch.directory() as private:
            done = self._restore(at, private / "data")
            base = done.moment.links[-1]
            with self.scratch.start(done.directory, str(base.facts["superuser"])) as server:
                check_reached(done, server)
                facts = {"stop": lsn_text(done.moment.stop), "timeline": done.moment.timeline, "backup": base.facts}
                yield Restored(self.store, self.source, at, server.url(""), None, base.backup_id, facts)

    def check(self, restored: Restored) -> Sequence[Defect]:
        """See `Recoverer.check`: every relation is read and checked, and compared with what the backup knew."""
        facts = dict(cast(Mapping[str, Any], restored.facts["backup"]))
        findings = inspect(lambda database: with_database(restored.url, database), facts)
        return [Defect("failed_verification", self.subject, problem) for problem in findings.problems]

    def beats(self, restored: Restored, site: Mapping[str, str]) -> list[Beat] | None:
        """See `Recoverer.beats`."""
        with self._opened(restored, site[self._key]) as database:
            return PostgresBeats(self.subject, database).read(BEATS_MAX)

    def shapes(self, restored: Restored, site: Mapping[str, str]) -> Mapping[str, Mapping[str, str]]:
        """See `Recoverer.shapes`."""
        keys = ("hot_pg", "warm_pg") if self.source == "main" else (self._key,)
        shapes = {}
        for name in sorted({site[key] for key in keys if site.get(key)}):
            with self._opened(restored, name) as database:
                shapes[f"postgresql/{name}"] = postgres_shape(database)
        return shapes

    def occupant(self, place: str) -> str:
        """See `Recoverer.occupant`."""
        directory = Path(place)
        if not directory.exists() or (directory.is_dir() and not any(directory.iterdir())):
            return ""
        if not (directory / "PG_VERSION").exists():
            return "files that are no data directory of PostgreSQL"
        is_running = (directory / "postmaster.pid").exists()
        return "a data directory of PostgreSQL" + (", with a server running on it" if is_running else "")

    def recover(self, at: datetime, place: str, *, is_approved: bool) -> str:
        """See `Recoverer.recover`. What is there is put aside, not destroyed; a running server is refused."""
        directory, aside = Path(place), ""
        if occupant := self.occupant(place):
            if not is_approved or "running" in occupant:
                hint = "Stop the server first." if is_approved else "A person has to approve."
                raise errors.HeldError("recover", place, occupant, hint)
            kept = directory.with_name(f"{directory.name}.before-{datetime.now(UTC):%Y%m%dT%H%M%SZ}")
            directory.rename(kept)
            aside = f"; what was there is in {kept}"
        done = self._restore(at, directory)
        return f"{done.moment}. Start the server: it recovers to there and refuses to end earlier{aside}"

    @property
    def _key(self) -> str:
        return "warm_pg" if self.source == "warm" else "hot_pg"

    def _restore(self, at: datetime, into: Path) -> restore_postgres.RestoredDirectory:
        return restore_postgres.restore(self.catalogue, Target(TargetKind.TIME, at), into, self.source, self.tools)

    def _opened(self, restored: Restored, name: str) -> closing[Postgres]:
        return closing(Postgres(with_database(restored.url, name), "restored PostgreSQL"))
