"""Send random commands through the gateway, with trims and kills in between, and compare with an untrimmed twin."""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import bson
from pymongo.errors import ConnectionFailure

from tests.faults.rows import OUT, merge
from tests.gateway.shapes import TIMES, Draw, fill, symbol_of
from tests.support.interrupts import run_interruptible
from tests.support.logins import make_logins_cheap
from tests.support.move_units import cool
from tests.support.seeds import choose_seed
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.gateway import APP, BARS, GatewayWithTwin, contents, outcome, read_count
from tiering import errors
from tiering.embedded import Stack

SHARES = 16
COMMANDS_PER_TRIM, TRIMS_PER_KILL = 75, 5


def compare(world: GatewayWithTwin, commands: int, seed: int, *, has_faults: bool) -> Counter[str]:
    """Run the commands, and count what happened. With faults, the last tenth recalls from the lake."""
    chance, counts = random.Random(seed), Counter[str]()
    for database in (world.direct, world.twin):
        fill(database, SHARES)
        database.stock_basic_info.insert_many({"_id": share, "symbol": symbol_of(share)} for share in range(SHARES))
        database.create_collection("daily_bars", viewOn=BARS, pipeline=[{"$match": {"period": "daily"}}])
    world.start(is_killable=has_faults)
    world.trim()
    for number in range(1, commands + 1):
        draw = Draw(chance, SHARES)
        if draw.kind in Draw.READS:
            counts["wrong_without_gateway"] += outcome(draw.call, world.direct) != outcome(draw.call, world.twin)
        try:
            has_recalled = world.same(draw.call) > 0
        except AssertionError as exc:
            raise AssertionError(f"seed {seed}, command {number}: {draw.kind} on {draw.name}, {draw.query}") from exc
        counts.update({"commands": 1, "recalling": int(has_recalled), f"recalling_{draw.kind}": int(has_recalled)})
        if has_faults and number == commands * 9 // 10:
            cool(world.stores)
        if number % min(COMMANDS_PER_TRIM, commands // 2 + 1) == 0:
            name = list(TIMES)[counts["trims"] % len(TIMES)]
            if has_faults and counts["trims"] % TRIMS_PER_KILL == 0:
                counts["kills"] += 1
                counts["kills_halfway"] += _kill(world, name, chance)
            counts.update(trims=1, trimmed_documents=world.trim(name)[0].trimmed)
        if number % 500 == 0:
            print(f"{number:,} commands, {counts['recalling']:,} of them recalled", flush=True)
    world.stop()
    world.recall_all()
    ours, expected = contents(world.direct), contents(world.twin)
    differing = [bson.decode(one) for name in ours for one in {*ours[name]} ^ {*expected[name]}]
    assert ours == expected, f"seed {seed}: the final contents differ in {differing[:10]}"
    return counts


def _kill(world: GatewayWithTwin, name: str, chance: random.Random) -> bool:
    """Kill the gateway as a trim or a recall changes the collection. Return whether it left that work unfinished."""
    works: list[Callable[[], object]] = [lambda: world.trim(name), lambda: read_count(world.through[name], {})]
    count, delay = world.direct[name].estimated_document_count, chance.choice([0, 0, 0.003, 0.02])
    before = count()
    with ThreadPoolExecutor(1) as pool, suppress(ConnectionFailure, errors.StoreUnavailable):
        work = pool.submit(chance.choice(works))
        while count() == before and not work.done():
            time.sleep(0.001)
        time.sleep(delay)
        world.child.kill()
        work.result()
    listed = world.stubs.distinct("ids", {"ns": f"{APP}.{name}", "state": {"$ne": "recalled"}})
    is_halfway = bool(world.stubs.find_one({"todo": "trim"}) or world.direct[name].find_one({"_id": {"$in": listed}}))
    world.start(is_killable=True)
    return is_halfway


def main() -> int:
    """Run the campaign on a standalone server with a password."""
    parser = argparse.ArgumentParser(prog="python -m tests.gateway.differential", description=__doc__)
    parser.add_argument("--commands", type=int, default=10_000)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--out", type=Path, default=OUT)
    arguments = parser.parse_args()
    seed = choose_seed() if arguments.seed is None else arguments.seed
    with tempfile.TemporaryDirectory(prefix="tiering-gateway-") as temporary:
        directory = Path(temporary)
        directory.chmod(0o711)  # under root, PostgreSQL runs as nobody
        (home := directory / "platform").mkdir()
        with Stack(directory / "stack", services={"postgres", "s3"}) as stack, standalone_mongo(home) as url:
            make_logins_cheap(stack)
            with GatewayWithTwin(stack.settings(), url, directory) as world:
                counts = compare(world, arguments.commands, seed, has_faults=True)
    is_thorough = counts["recalling"] >= arguments.commands / 20
    merge(arguments.out, [{"name": "gateway.differential", "seed": seed, **counts, "ok": is_thorough}])
    print(f"no difference; seed {seed}: {dict(sorted(counts.items()))}")
    return 0 if is_thorough else 1


if __name__ == "__main__":
    sys.exit(run_interruptible("gateway", main))
