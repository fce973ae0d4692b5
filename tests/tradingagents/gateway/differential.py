"""Send random commands through the gateway, with trims and faults in between, and compare with an untrimmed twin.

Every answer must be the twin's. Only between an incident and its remedy may it be an error of the gateway instead.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import bson
from pymongo.errors import ConnectionFailure, OperationFailure

from tests.suites.faults.rows import OUT, merge
from tests.support.interrupts import run_interruptible
from tests.support.move_units import cool
from tests.support.seeds import choose_seed
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.gateway import APP, BARS, NOW, STATE, GatewayWithTwin, contents, outcome, read_count
from tests.tradingagents.gateway.incidents import DatabaseDump, RecoverableSite, recoverable_site
from tests.tradingagents.gateway.shapes import TIMES, Draw, fill, symbol_of
from tiering import errors
from tiering.tradingagents.gateway.api import windows_of
from tiering.tradingagents.gateway.stores.state import ids_of
from tiering.tradingagents.originals.plan import CollectionLayout
from tiering.tradingagents.originals.store import Originals
from tiering.tradingagents.stubs.plan.comparison import MARKERS

SHARES = 16
COMMANDS_PER_TRIM = 150
TRIMS_PER_KILL = 5
COMMANDS_PER_INCIDENT = 625
COMMANDS_DURING_INCIDENT = 40
COMMANDS_ALSO_DIRECT = 200


class Incidents:
    """Each is a generator of three steps, with commands and trims between them: prepare, happen, remedy."""

    def __init__(self, own: RecoverableSite) -> None:
        self._own = own
        self._world = own.world

    def draw(self, chance: random.Random) -> Iterator[Generator[None]]:
        """Yield all kinds in a random order, and then mostly the cheap ones."""
        cheap = [self.restored_dump, self.dump_on_new_server, self.lost_stubs, self.outage]
        kinds = [*cheap, self.pitr, self.pitr_with_loss]
        while True:
            yield from (kind() for kind in chance.sample(kinds, len(kinds)))
            kinds += cheap * 2

    def restored_dump(self, *dropped: str) -> Generator[None]:
        dumps = [DatabaseDump(self._world, database) for database in (self._world.direct, self._world.twin)]
        yield
        for name in dropped:
            self._world.server.drop_database(name)
        for dump in dumps:
            dump.restore()
        yield
        self._rebuild()

    def dump_on_new_server(self) -> Generator[None]:
        yield from self.restored_dump(STATE)

    def lost_stubs(self) -> Generator[None]:
        yield
        self._world.stubs.drop()
        yield
        self._rebuild()

    def outage(self) -> Generator[None]:
        yield
        self._own.site.stack.stop("postgres")
        yield
        self._own.site.stack.restart("postgres")

    def pitr(self) -> Generator[None]:
        at = self._own.back_up("--no-prove")
        yield
        assert (ran := self._own.recover(at)).code == 0, ran
        yield

    def pitr_with_loss(self) -> Generator[None]:
        """The remedy saves the lost versions again, from the twin."""
        at = self._own.back_up("--no-prove")
        world = self._world
        yield
        assert (ran := self._own.recover(at, knows_platform=False)).code == 0, ran
        yield
        for name, documents in contents(world.twin).items():
            window = windows_of(world.settings)[f"{APP}.{name}"]
            layout = CollectionLayout(window.series[:1], window.time, window.subject)
            Originals(world.stores).keep(window.namespace, layout, documents, NOW)
        self._own.site.ok("reconcile")

    def _rebuild(self) -> None:
        self._world.rebuild()
        self._world.server[STATE].gateway.update_one({}, {"$set": {"scheduled": [f"{APP}.{name}" for name in TIMES]}})


def compare(world: GatewayWithTwin, commands: int, seed: int, incidents: Incidents | None = None) -> Counter[str]:
    """Run the commands, and count what happened. Incidents bring kills too, and at last recalls from the lake."""
    chance = random.Random(seed)
    counts = Counter[str]()
    for database in (world.direct, world.twin):
        fill(database, SHARES)
        database.stock_basic_info.insert_many({"_id": share, "symbol": symbol_of(share)} for share in range(SHARES))
        database.create_collection("daily_bars", viewOn=BARS, pipeline=[{"$match": {"period": "daily"}}])
    world.start(is_killable=bool(incidents))
    world.trim()
    drawn = incidents.draw(chance) if incidents else None
    period = min(COMMANDS_PER_INCIDENT, max(commands // 6, 60) if incidents else commands)
    happens_at = period - min(COMMANDS_DURING_INCIDENT, period // 3) if incidents else period
    for begin in range(0, commands, period):
        if incidents and begin < commands * 9 // 10 + 1 <= begin + period:
            cool(world.stores)
        if incident := drawn and next(drawn):
            next(incident)
        for step in range(period):
            if incident and step == happens_at:
                next(incident)
                world.reconnect()
            draw = Draw(chance, SHARES)
            try:
                _run(world, draw, counts, incident.__name__ if step >= happens_at else "")
            except (AssertionError, OperationFailure) as exc:
                raise AssertionError(
                    f"seed {seed}, command {begin + step}: {draw.kind} on {draw.name}, {draw.query}"
                ) from exc
            if step < happens_at and (step + 1) % min(COMMANDS_PER_TRIM, period // 2 + 1) == 0:
                name = list(TIMES)[counts["trims"] % len(TIMES)]
                if incidents and counts["trims"] % TRIMS_PER_KILL == 0:
                    counts.update(kills=1, kills_halfway=_kill(world, name, chance))
                counts.update(trims=1, trimmed_documents=world.trim(name)[0].trimmed)
        if incident:
            next(incident, None)
            world.reconnect()
            counts[incident.__name__] += 1
            print(f"{counts['commands']:,} commands, {counts['recalling']:,} recalled; {incident.__name__}", flush=True)
    world.stop()
    world.recall_all()
    ours = contents(world.direct)
    expected = contents(world.twin)
    differing = [bson.decode(one) for name in ours for one in {*ours[name]} ^ {*expected[name]}]
    assert ours == expected, f"seed {seed}: the final contents differ in {differing[:10]}"
    return counts


def _run(world: GatewayWithTwin, draw: Draw, counts: Counter[str], incident: str) -> None:
    """Compare one command. If the gateway refuses it during an incident, the twin does not get it either."""
    counts["commands"] += 1
    if draw.kind in Draw.READS and counts["commands"] <= COMMANDS_ALSO_DIRECT:
        counts["wrong_without_gateway"] += outcome(draw.call, world.direct) != outcome(draw.call, world.twin)
    marker_count = world.direct[MARKERS].estimated_document_count()
    try:
        ours = outcome(draw.call, world.through)
    except OperationFailure:
        if not incident:
            raise
        counts[f"refused_in_{incident}"] += 1
        return
    expected = outcome(draw.call, world.twin)
    assert ours == expected, f"{str(ours)[:1000]} instead of {str(expected)[:1000]}"
    has_recalled = int(world.direct[MARKERS].estimated_document_count() < marker_count)
    counts.update({"recalling": has_recalled, f"recalling_{draw.kind}": has_recalled})


def _kill(world: GatewayWithTwin, name: str, chance: random.Random) -> bool:
    """Kill the gateway as a trim or a recall changes the collection. Return whether it left that work unfinished."""
    works: list[Callable[[], object]] = [lambda: world.trim(name), lambda: read_count(world.through[name], {})]
    count = world.direct[name].estimated_document_count
    delay = chance.choice([0, 0, 0.003, 0.02])
    before = count()
    with ThreadPoolExecutor(1) as pool, suppress(ConnectionFailure, errors.StoreUnavailable):
        work = pool.submit(chance.choice(works))
        while count() == before and not work.done():
            time.sleep(0.001)
        time.sleep(delay)
        world.child.kill()
        work.result()
    listed = ids_of({"ids": world.stubs.distinct("ids", {"ns": f"{APP}.{name}", "state": {"$ne": "recalled"}})})
    is_halfway = bool(world.stubs.find_one({"todo": "trim"}) or world.direct[name].find_one({"_id": {"$in": listed}}))
    world.start(is_killable=True)
    return is_halfway


def main() -> int:
    """Run the campaign on a standalone server with a password."""
    parser = argparse.ArgumentParser(prog="python -m tests.tradingagents.gateway.differential", description=__doc__)
    parser.add_argument("--commands", type=int, default=10_000)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    seed = choose_seed() if arguments.seed is None else arguments.seed
    with (
        tempfile.TemporaryDirectory(prefix="tiering-gateway-") as home,
        standalone_mongo(Path(home)) as url,
        recoverable_site(url) as own,
    ):
        counts = compare(own.world, arguments.commands, seed, Incidents(own))
    is_thorough = counts["recalling"] >= arguments.commands / 20
    merge(arguments.out, [{"name": "gateway.differential", "seed": seed, **counts, "ok": is_thorough}])
    print(f"no difference; seed {seed}: {dict(sorted(counts.items()))}")
    return 0 if is_thorough else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("gateway", main))
