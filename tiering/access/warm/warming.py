"""Fill the cache before anybody asks: what could be loaded, what fits, and the loading, round by round.

Every key goes through the read path that applications use (`Access.preload`), under its leases and fences: a warmed
entry is never older than acknowledged, whoever writes meanwhile. After each round the entries are weighed where they
are, so that the budget holds whatever was guessed.
Does not: decide (access/plan/warming.py), or know a model: predictions come as an argument.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime

from tiering import errors
from tiering.access.client import Access
from tiering.access.opening import open_access
from tiering.access.plan import warming as plan
from tiering.access.plan.calendars import sessions_for
from tiering.access.plan.keys import KINDS, Key, market_of, parse_key
from tiering.access.plan.warming import Candidate, Choice, Mode
from tiering.access.preload.plan.model import Prediction
from tiering.access.read.by_key import Budgets
from tiering.access.stores.cache.memory import Entry, measure_entries, read_memory
from tiering.access.warm.interest import find_interest
from tiering.model import Policies
from tiering.settings import Settings
from tiering.stores.redis.heat import HeatCounters

PATIENT = Budgets(hot=5.0, warm=5.0)
"""Nobody waits for a warmed key: a busy database may take its time."""

AT_ONCE = 8
"""Keys that are loaded at the same time: applications need the database too."""

ROUND = 256
HEAT_SECONDS = 5.0
IN_DOCUMENTS = ("news", "sentiment", "analysis")
"""Kinds of keys that need MongoDB; where there is none, nobody asks for them."""

_KINDS = {kind.name: kind for kind in KINDS}

Advance = Callable[[int, int], None]
"""Told how many keys are done, and of how many."""


@dataclass(frozen=True, slots=True)
class Warmed:
    """What a run did, or would do.

    Attributes:
        closed: why there was nothing to do; empty: there was.
        loaded: in the order in which they were chosen.
        left_out: what did not fit, with the reason.
        failed: what could not be loaded, with the reason.
        present: how many were there, and are good for a while.
        absent: how many have no value.
        added_bytes: what the entries take more than before: measured, or estimated where nothing was loaded.
        notes: what was not known, such as heat that nobody counted.
    """

    market: str
    mode: Mode
    now: datetime
    closed: str = ""
    loaded: tuple[Choice, ...] = ()
    left_out: tuple[Choice, ...] = ()
    failed: tuple[Choice, ...] = ()
    present: int = 0
    absent: int = 0
    added_bytes: int = 0
    budget_bytes: int = 0
    notes: tuple[str, ...] = ()

    def __str__(self) -> str:
        if self.closed:
            return f"nothing to do: {self.closed}"
        counts = {"there already": self.present, "without a value": self.absent, "left out": len(self.left_out),
                  "failed": len(self.failed)}  # fmt: skip
        parts = [f"{len(self.loaded)} keys, {self.added_bytes / 1e6:,.1f} MB"]
        return ", ".join([*parts, *(f"{count} {label}" for label, count in counts.items() if count)])


def warm_market(
    settings: Settings,
    policies: Policies,
    market: str,
    mode: Mode,
    now: datetime,
    *,
    predicted: Sequence[Prediction] = (),
    dry_run: bool = False,
    any_day: bool = False,
    advance: Advance = lambda done, total: None,
) -> Warmed:
    """Warm the cache for one market, in an event loop of its own.

    Args:
        settings: where the servers are, and the budget.
        policies: the datasets.
        market: "CN", "HK" or "US".
        mode: what is loaded.
        now: the run's instant.
        predicted: keys that a model expects to be read next.
        dry_run: choose, and load nothing.
        any_day: also when the exchange is closed.
        advance: told of progress.

    Raises:
        SettingsError: there is no Redis.
        StoreUnavailable: Redis or PostgreSQL does not answer. Tried again, it goes on with what is not there yet.
    """
    sessions = sessions_for(market, now)  # before there is an event loop: making them takes a second
    if not any_day and (closed := plan.closed(market, sessions, now)):
        return Warmed(market, mode, now, closed)
    if settings.redis_url is None:
        hint = "Set it to the Redis that the applications use."
        raise errors.SettingsError("warm", "the cache", "TIERING_REDIS_URL is not set", hint)

    async def warm() -> Warmed:
        async with open_access(settings, policies=policies, budgets=PATIENT) as access:
            run = await find_candidates(access, settings, market, mode, now, predicted)
            if dry_run:
                taken, left_out = run.choose()
                run.added = sum(choice.adds_bytes for choice in taken)
                return run.report(taken, left_out)
            return await load(access, run, advance)

    return asyncio.run(warm())


@dataclass
class WarmingRun:
    """What one run knows; updated after each round.

    Attributes:
        rooms: server → bytes that it can still take.
        keys: that could be loaded, by their text.
        todo: those that are still to be loaded.
        measured: kind → bytes of the entries that were weighed.
        present: keys that are there and good for a while.
        added: bytes so far.
    """

    market: str
    mode: Mode
    now: datetime
    budget: int
    rooms: dict[str, int]
    notes: tuple[str, ...] = ()
    keys: dict[str, Key] = field(default_factory=dict)
    todo: dict[str, Candidate] = field(default_factory=dict)
    measured: dict[str, list[int]] = field(default_factory=dict)
    present: int = 0
    added: int = 0

    def choose(self) -> tuple[list[Choice], list[Choice]]:
        """Choose among what is still to do, by what is known by now."""
        left = self.budget - self.added
        return plan.choose(self.todo.values(), self.rooms, left, plan.mean_sizes(self.measured))

    def next_round(self, taken: Sequence[Choice]) -> list[Choice]:
        """Choose what is loaded now."""
        return plan.next_round(taken, self.budget - self.added, plan.mean_sizes(self.measured), ROUND)

    def note(self, candidate: Candidate, entry: Entry) -> None:
        """Take note of what stands under a key that was to be loaded."""
        del self.todo[candidate.key]
        grown = entry.size_bytes - candidate.size_bytes
        self.added += grown
        self.rooms[candidate.server] = self.rooms.get(candidate.server, 0) - grown
        weights = self.measured.setdefault(candidate.kind, [])
        if entry.size_bytes:
            weights.append(entry.size_bytes)

    def add_candidate(self, key: Key, probability: float, why: str) -> None:
        """Take a key as a candidate; of two reasons the stronger counts."""
        last = self.todo.get(key.text)
        if last is None or last.probability < probability:
            self.keys[key.text] = key
            self.todo[key.text] = Candidate(key.text, key.kind.name, probability, why)

    def report(self, loaded: Iterable[Choice], left_out: Iterable[Choice]) -> Warmed:
        """Sum the run up."""
        return Warmed(
            self.market, self.mode, self.now, loaded=tuple(loaded), left_out=tuple(left_out), present=self.present,
            added_bytes=self.added, budget_bytes=self.budget, notes=self.notes,
        )  # fmt: skip


async def find_candidates(
    access: Access, settings: Settings, market: str, mode: Mode, now: datetime, predicted: Sequence[Prediction]
) -> WarmingRun:
    """Find out what could be loaded and how much room there is. Changes nothing.

    Raises:
        StoreUnavailable: Redis or PostgreSQL does not answer.
    """
    rooms = {
        room.server: plan.free_bytes(room.used_bytes, room.limit_bytes, room.cold_share)
        for room in await read_memory(access.cache)
    }
    heat = HeatCounters(settings.redis_url, timeout_seconds=HEAT_SECONDS)
    try:
        with_users = "prefs" in plan.LOADS[mode].kinds
        interest, note = await find_interest(access.hot, heat, market, now, with_users=with_users)
    finally:
        await asyncio.to_thread(heat.close)
    notes = (note, "" if predicted else "no key is predicted: there is no model, or it is sure of none")
    run = WarmingRun(market, mode, now, settings.warming_bytes_max, rooms, tuple(filter(None, notes)))
    for wish in plan.wanted_keys(mode, market, plan.days_of(mode, market, sessions_for(market, now), now), interest):
        key = _KINDS[wish.kind].key(*wish.parts)
        run.add_candidate(key, plan.probability_of(wish.reads, access.lifetime(key)), wish.why)
    for prediction in predicted:
        key_read = parse_key(prediction.key)
        if key_read is not None and key_read.kind.source and market_of(key_read) in ("", market):
            run.add_candidate(key_read, prediction.probability, "predicted by the model")
    if settings.hot_mongo_url is None:
        run.todo = {text: candidate for text, candidate in run.todo.items() if candidate.kind not in IN_DOCUMENTS}
    await _measure_candidates(access, run)
    return run


async def _measure_candidates(access: Access, run: WarmingRun) -> None:
    """Leave out what is there and good for a while, and learn from the rest where it goes and what it weighs."""
    texts = list(run.todo)
    now = time.time()
    for text, entry in zip(texts, await measure_entries(access.cache, texts), strict=True):
        candidate = run.todo[text]
        if entry.size_bytes:
            run.measured.setdefault(candidate.kind, []).append(entry.size_bytes)
        if entry.fresh_until - now > access.lifetime(run.keys[text]) / 2:
            run.present += 1
            del run.todo[text]
        else:
            run.todo[text] = replace(candidate, server=entry.server, size_bytes=entry.size_bytes)


async def load(access: Access, run: WarmingRun, advance: Advance) -> Warmed:
    """Load what was found, best first, until room or budget is used up. One key's error stops no other.

    Raises:
        StoreUnavailable: Redis or PostgreSQL stopped answering.
    """
    loaded: list[Choice] = []
    failed: list[Choice] = []
    absent = 0
    while True:
        taken, left_out = run.choose()
        if not (todo := run.next_round(taken)):
            break
        problems = await _load_keys(access, [run.keys[choice.candidate.key] for choice in todo])
        entries = await measure_entries(access.cache, [choice.candidate.key for choice in todo])
        for choice, problem, entry in zip(todo, problems, entries, strict=True):
            run.note(choice.candidate, entry)
            if problem:
                failed.append(replace(choice, left_out=problem))
            elif entry.size_bytes:
                loaded.append(replace(choice, size_bytes=entry.size_bytes))
            else:
                absent += 1
        done = len(loaded) + len(failed) + absent
        await asyncio.to_thread(advance, done, done + len(taken) - len(todo))
    return replace(run.report(loaded, left_out), failed=tuple(failed), absent=absent)


async def _load_keys(access: Access, keys: Sequence[Key]) -> list[str]:
    """Load keys, some at a time; return for each what went wrong, or nothing."""
    places = asyncio.Semaphore(AT_ONCE)

    async def preload(key: Key) -> None:
        async with places:
            await access.preload(key)

    problems = await asyncio.gather(*map(preload, keys), return_exceptions=True)
    if all(isinstance(problem, errors.StoreUnavailable) for problem in problems):
        # Nothing went through: is it these keys, or a server that all need?
        await access.cache.ping()
        await access.hot.fetch("SELECT 1", seconds=PATIENT.warm)
    return [_cause(problem) for problem in problems]


def _cause(problem: BaseException | None) -> str:
    if problem is None:
        return ""
    return problem.cause if isinstance(problem, errors.TieringError) else f"{type(problem).__name__}: {problem}"
