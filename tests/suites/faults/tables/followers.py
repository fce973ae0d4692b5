"""A ground whose hot table has a foreign key, a trigger, row-level security and a logical replication subscriber.

None of these may notice a move: no row is lost, duplicated or changed, and no trigger fires for a move.
"""

from __future__ import annotations

import random
import secrets
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psycopg2
from psycopg2 import sql

from tests.suites.faults.mover import Job
from tests.suites.faults.ports import GroundKind, Send
from tests.suites.faults.tables.grounds import WORKS, TableFaultTarget, epoch, open_ground
from tests.suites.faults.tables.journal import Key
from tests.suites.faults.tables.shapes import BARS
from tests.suites.faults.verdict import Verdict
from tests.support.wait import wait_until
from tiering.embedded import Stack
from tiering.model import Policies
from tiering.settings import Settings

LEAVER = "GONE"
"""An instrument whose bars are old: its owner deletes it when they have moved."""

OTHERS = f"""
    CREATE TABLE public.instruments (symbol text PRIMARY KEY, name text NOT NULL);
    INSERT INTO public.instruments SELECT symbol, 'name of ' || symbol
        FROM unnest(ARRAY['S1', 'S2', 'L1', 'L2', 'P0', '{LEAVER}']) symbol;
    ALTER TABLE hot.market_bars ADD FOREIGN KEY (symbol) REFERENCES public.instruments ON DELETE CASCADE;

    CREATE TABLE public.notes (symbol text, ts timestamptz, text text NOT NULL);
    CREATE TABLE public.heard (what text, symbol text, ts timestamptz, version bigint);
    CREATE FUNCTION public.hear() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
        DECLARE bar hot.market_bars := CASE TG_OP WHEN 'DELETE' THEN old ELSE new END;
        BEGIN
            INSERT INTO public.heard VALUES (TG_OP, bar.symbol, bar.ts, bar.volume);
            IF TG_OP = 'INSERT' THEN INSERT INTO public.notes VALUES (bar.symbol, bar.ts, 'seen'); END IF;
            RETURN NULL;
        END $$;
    CREATE TRIGGER hear AFTER INSERT OR UPDATE OR DELETE ON hot.market_bars FOR EACH ROW EXECUTE FUNCTION public.hear();

    ALTER TABLE hot.market_bars ENABLE ROW LEVEL SECURITY;
    ALTER TABLE hot.market_bars FORCE ROW LEVEL SECURITY;
    CREATE POLICY own ON hot.market_bars TO {{role}} USING (symbol NOT IN ('P0', '{LEAVER}'));
    GRANT USAGE ON SCHEMA hot TO {{role}};
    GRANT SELECT, INSERT, UPDATE ON hot.market_bars TO {{role}};

    CREATE PUBLICATION feed FOR TABLE hot.market_bars WITH (publish_via_partition_root = true);
"""
SUBSCRIBER = """
    CREATE SCHEMA hot;
    CREATE TABLE hot.market_bars (symbol text, market text, timeframe text, ts timestamptz, open numeric, high numeric,
        low numeric, close numeric, volume bigint, amount numeric, source text,
        PRIMARY KEY (symbol, market, timeframe, ts, source));
    CREATE FUNCTION hot.replace_bar() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        DELETE FROM hot.market_bars WHERE (symbol, market, timeframe, ts, source)
            = (new.symbol, new.market, new.timeframe, new.ts, new.source);
        RETURN new;
    END $$;
    CREATE TRIGGER replace_bar BEFORE INSERT ON hot.market_bars FOR EACH ROW EXECUTE FUNCTION hot.replace_bar();
    ALTER TABLE hot.market_bars ENABLE ALWAYS TRIGGER replace_bar;
"""
"""A subscriber as docs/reference/servers.md has it: a correction of a row that has left comes as an INSERT."""


@dataclass
class Followers:
    """The others, by the names of their things on one server.

    Attributes:
        stack: where the server is.
        name: of the role, the slot, the subscription and the subscriber's database.
        hot_url: of the database that is followed.
    """

    stack: Stack
    name: str
    hot_url: str = ""
    password: str = field(default_factory=lambda: secrets.token_hex(16), repr=False)

    def surround(self, settings: Settings) -> str:
        """Put all of them around the empty hot table; return the URL of an application with few rights."""
        self.hot_url = settings.hot_pg_url.get_secret_value()
        ask(self.hot_url, f"CREATE ROLE {self.name} LOGIN PASSWORD '{self.password}'")
        ask(self.hot_url, OTHERS.format(role=self.name))
        ask(self.hot_url, f"SELECT pg_create_logical_replication_slot('{self.name}', 'pgoutput')")
        ask(self.hot_url, f"CREATE DATABASE {self.name}")
        ask(self.copy_url, SUBSCRIBER)
        server = urlsplit(self.hot_url)
        # On one server a subscription cannot make its own slot: it would wait for itself.
        feed = sql.SQL(
            "CREATE SUBSCRIPTION {} CONNECTION {} PUBLICATION feed WITH (create_slot = false, copy_data = false)"
        ).format(sql.Identifier(self.name), sql.Literal(self.hot_url))
        ask(self.copy_url, feed)
        return server._replace(netloc=f"{self.name}:{self.password}@{server.hostname}:{server.port}").geturl()

    @property
    def copy_url(self) -> str:
        """The subscriber's database."""
        return self.stack.postgres.url(self.name)

    def leave(self) -> None:
        """Take everything away that would keep the databases from being dropped."""
        if not self.hot_url:
            return
        for statement in ("ALTER SUBSCRIPTION {0} DISABLE", "DROP SUBSCRIPTION {0}"):
            with suppress(psycopg2.Error):
                ask(self.copy_url, statement.format(self.name))
        ask(self.hot_url, f"DROP OWNED BY {self.name}")
        ask(self.hot_url, f"DROP ROLE {self.name}")
        ask(self.stack.postgres.url("postgres"), f"DROP DATABASE {self.name} WITH (FORCE)")


@dataclass
class FollowedFaultTarget:
    """A ground of bars, and whoever is around them. See `ports.FaultTarget`."""

    bars: TableFaultTarget
    followers: Followers

    @property
    def settings(self) -> Settings:
        return self.bars.settings

    @property
    def policies(self) -> Policies:
        return self.bars.policies

    @property
    def log(self) -> Path:
        return self.bars.log

    def primes(self, dice: random.Random) -> Iterator[Job]:
        return self.bars.primes(dice)

    def provoke(self, work: str, call: str, dice: random.Random, send: Send) -> Job:
        return self.bars.provoke(work, call, dice, send)

    def strike_outage(self, outage: str, job: Job, dice: random.Random) -> str:
        return self.bars.strike_outage(outage, job, dice)

    def writers_errors(self) -> list[str]:
        return self.bars.writers_errors()

    def look(self) -> Verdict:
        """Compare the bars, and what the trigger recorded."""
        verdict = self.bars.look()
        self._compare_heard(verdict)
        return verdict

    def settle(self) -> Verdict:
        """Bring everything to rest; then the owner deletes an instrument, and the subscriber has to have every bar."""
        verdict = self.bars.settle()
        hot = self.followers.hot_url
        ask(hot, "DELETE FROM public.instruments WHERE symbol = %s", LEAVER)
        self._compare_heard(verdict)
        self._compare_others(verdict)
        self._compare_subscriber(verdict)
        if verdict.is_clean:
            verdict = self.bars.look()  # the instrument's bars are still there
        return verdict

    def _compare_heard(self, verdict: Verdict) -> None:
        """Check that the trigger fired once for every acknowledged write, and for nothing else."""
        journal = self.bars.journal
        journal.refresh()
        promised = dict(journal.acknowledged)
        events = ask(
            self.followers.hot_url, "SELECT what, symbol, extract(epoch FROM ts)::bigint, version FROM public.heard"
        )
        journal.refresh()
        heard = Counter[tuple[Key, int]]()
        for what, symbol, second, version in events:
            key = (symbol, int(second))
            heard[key, version] += 1
            if what == "DELETE" or version not in journal.tried.get(key, ()):
                verdict.changed.append(f"the trigger heard {what} of {key} v{version}")
        verdict.doubled += [f"the trigger heard {one} ×{count}" for one, count in heard.items() if count > 1]
        verdict.lost += [f"the trigger never heard {one}" for one in promised.items() if not heard[one]]

    def _compare_others(self, verdict: Verdict) -> None:
        """The table that bars refer to, the one that refers to bars, and what an application may see."""
        hot = self.followers.hot_url
        ((instruments,),) = ask(hot, "SELECT count(*) FROM public.instruments")
        verdict.lost += [] if instruments == 5 else [f"{instruments} of 5 instruments are left"]
        ((notes, bars),) = ask(
            hot, "SELECT (SELECT count(*) FROM public.notes), (SELECT count(*) FROM public.heard WHERE what = 'INSERT')"
        )
        verdict.lost += [] if notes == bars else [f"{notes} notes are left of {bars}"]
        ((hidden,),) = ask(
            hot, f"SET ROLE {self.followers.name}; SELECT count(*) FROM hot.market_bars WHERE symbol = 'P0'"
        )
        verdict.broken += [f"an application sees {hidden} rows that the policy hides"] if hidden else []

    def _compare_subscriber(self, verdict: Verdict) -> None:
        """The subscriber keeps what it got: every bar that ever was, as it was written last."""
        name = self.followers.name
        copy = self.followers.copy_url
        ((end,),) = ask(self.followers.hot_url, "SELECT pg_current_wal_flush_lsn()::text")

        def has_everything() -> bool:
            statement = "SELECT confirmed_flush_lsn >= %s::pg_lsn FROM pg_replication_slots WHERE slot_name = %s"
            return bool(ask(copy, statement, end, name)[0][0])

        try:
            wait_until(has_everything, "the subscriber has heard everything")
        except AssertionError as exc:
            verdict.broken.append(f"the subscriber stands still: {exc}")
        ((errors,),) = ask(copy, "SELECT apply_error_count FROM pg_stat_subscription_stats WHERE subname = %s", name)
        verdict.doubled += [f"the subscriber refused {errors} changes"] if errors else []
        rows = ask(copy, f"SELECT {BARS.selected} FROM hot.market_bars")
        seen = {BARS.key_of(row): tuple(row) for row in rows}
        for key, version in self.bars.journal.acknowledged.items():
            if key not in seen:
                verdict.lost.append(f"the subscriber has not {key} v{version}")
            elif BARS.version_of(seen[key]) < version:
                verdict.changed.append(f"the subscriber has {key} v{BARS.version_of(seen[key])}, not v{version}")
        for key, row in seen.items():
            if row != BARS.row(key, BARS.version_of(row)):
                verdict.changed.append(f"the subscriber has {row}")


def ask(url: str, statement: Any, *values: object) -> list[tuple[Any, ...]]:
    """Run one statement on a new connection."""
    with closing(psycopg2.connect(url)) as connection:
        connection.autocommit = True
        cursor = connection.cursor()
        cursor.execute(statement, values or None)
        return list(cursor.fetchall()) if cursor.description is not None else []


@contextmanager
def open_followed(stack: Stack, directory: Path, seed: int, kills: Mapping[str, int]) -> Iterator[FollowedFaultTarget]:
    """Make a ground in one database, with everybody around it."""
    followers = Followers(stack, f"follower_{seed}_{secrets.token_hex(3)}")
    with open_ground(BARS, False, stack, directory, seed, kills, followers.surround) as bars:
        try:
            bars.insert([(LEAVER, epoch(day)) for day in bars.old])
            yield FollowedFaultTarget(bars, followers)
        finally:
            followers.leave()


GROUND = GroundKind("followers", WORKS, (), open_followed)
