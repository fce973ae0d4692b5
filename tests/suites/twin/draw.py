"""Make a history from a seed."""

from __future__ import annotations

from dataclasses import replace
from itertools import cycle, islice
from random import Random

from tests.suites.history.flow_calls import draw_flows
from tests.suites.twin import document_reads, documents, existing, keys, table_reads, tables, view_reads
from tests.suites.twin import operations as op
from tests.suites.twin.columns import KEY_TYPES, TYPES
from tests.suites.twin.fields import TIME_FORMATS
from tests.suites.twin.migrations import MIGRATIONS
from tests.suites.twin.updates import INTERRUPTIONS
from tests.suites.twin.world import SETTINGS

FORMS = ("tables", "documents", *existing.LAYOUTS, "views", "keys", "updates", "in-place", "directory", "azure")
"""The form `views` has `cold_rows: read`, on each of the three forms of tables in turn. The form `keys` is `rows`
with each kind of time-ordered key, and with views for every third seed. The form `updates` has `tiering update` on each
of the three in turn, with views for every fourth seed. Half of the histories of ordinary tables and collections
have `move_when`. The form `in-place` is `rows` without a warm tier. It has views for every third seed, and updates
with an erasure for every other third. The forms `directory` and `azure` are each of the others in turn, with the lake
in a directory or on Azurite."""

OWN_TYPES = ("enum", "composite")
"""A table with one of these types moves in batches."""

COLUMNS = 9
READS_PER_UPDATE = 12
CHANGES_MAX = 40
"""An update of a few units commits or uploads about this often."""
READS_PER_CHANGE = 11
READS_PER_MIGRATION = 80
VIEW_READS_FACTOR = 4
"""A history of views has so many times the reads for the same changes, which cost far more."""


def draw_history(form, seed, reads):
    """Draw a history with this many reads. Its units grow older as it proceeds, so that each is read in every tier."""
    if form in ("directory", "azure"):
        others = FORMS[:-2]
        history = draw_history(others[seed % len(others)], seed // len(others), reads)
        return replace(history, world=replace(history.world, lake=form))
    random = Random(f"{form} {seed}")
    has_views = form == "views"
    has_updates = form == "updates"
    is_in_place = form == "in-place"
    times = list(existing.TIMES)
    if form == "keys":
        form = "rows"
        times = list(keys.TIMES)
        has_views = seed % 3 == 2
    elif is_in_place:
        form = "rows"
        has_views = seed % 3 == 1
        has_updates = seed % 3 == 2
    elif has_views or has_updates:
        form = ("tables", *existing.LAYOUTS)[seed % 3]
        has_views |= seed % 4 == 3
    setup = _draw_table(random, seed) if form != "documents" else _draw_collection(seed)
    writes = tables.WRITES if form != "documents" else documents.WRITES
    readers = (table_reads if form != "documents" else document_reads).READERS
    if form in existing.LAYOUTS:
        time = times[seed % len(times)]
        late = "replace" if form == "rows" else setup.late
        on_delete = existing.ON_DELETE[seed % len(existing.ON_DELETE)]
        setup = replace(setup, layout=form, time=time, late=late, on_delete=on_delete)
        readers = existing.READERS
        if time in keys.TIMES:  # with `error`, no read of the view would be compared once a unit is cold
            setup = replace(setup, cold_rows="omit")
    if is_in_place:
        key, *types = (name if name not in OWN_TYPES else "text" for name in (setup.key, *setup.types))
        setup = replace(setup, databases=1, key=key, types=tuple(types), is_in_place=True)
    if has_views:
        setup = replace(setup, databases=1, cold_rows="read")
        readers = view_reads.READERS
    elif form != "documents":  # the readers of views have sessions of their own
        setup = replace(setup, settings=tuple(Random(f"settings {form} {seed}").sample(list(SETTINGS), 4)))
    changes = [_draw_change(random, form, writes) for _ in range(reads // READS_PER_CHANGE)]
    changes = _interleave(random, changes, _draw_moves(random, form))
    if has_updates:  # the copy of a database lacks its settings
        setup = replace(setup, has_subject=True, settings=())
        _insert_updates(random, changes, max(2, reads // READS_PER_UPDATE), writes)
    elif form != "documents":
        _insert_migrations(random, changes, reads // READS_PER_MIGRATION)
    if form in existing.LAYOUTS and not has_updates:
        _insert_drop(Random(f"drop {form} {seed}"), changes)
        changes.append([op.DeleteReferenced(random.choice(op.MARKETS)), op.Move("hot-to-warm", 1)])
    if form in ("rows", "documents") and not has_updates and seed % 4 < 2:
        setup = replace(setup, has_move_when=True)
        _insert_reopenings(Random(f"reopen {form} {seed}"), changes)
    if has_views:
        reads *= VIEW_READS_FACTOR
    operations = _draw_first_rows(random)
    cold = set()
    for number, group in enumerate(changes):
        operations += group
        cold |= _days_made_cold(group[-1])
        for _ in range((number + 1) * reads // len(changes) - number * reads // len(changes)):
            operations.append(_draw_read(random, readers, getattr(group[-1], "day", None), cold))
        if isinstance(group[-1], op.Delete) and random.random() < 0.5:
            operations.append(op.UndoDelete())
    if form == "documents":
        operations += _draw_last_document_writes(random)
    return op.History(setup, (*draw_flows(operations, f"{form} {seed}"), op.UntierAll()))


def _draw_last_document_writes(random):
    operations = [op.Write("driver", day, tuple(op.SLOTS), _draw_seed(random)) for day in (0, 2)]
    operations += [op.Write("driver in a move", 3, tuple(op.SLOTS), _draw_seed(random)), op.Move("merge", 2)]
    day = random.choice((0, 1, 2))
    return [*operations, op.Write("operators", day, _draw_slots(random, 4, 8), _draw_seed(random))]


def _draw_first_rows(random):
    return [op.Write("upsert", day, _draw_slots(random, 5, 8), _draw_seed(random)) for day in op.DAYS]


def _insert_migrations(random, groups, count):
    """Insert migrations of different kinds, mostly after the first moves. A truncated table is filled again."""
    for change in islice(cycle(random.sample(list(MIGRATIONS), len(MIGRATIONS))), count):
        group = [op.Migrate(change, _draw_seed(random))]
        if change == "truncate":
            group += [*_draw_first_rows(random), op.Move("hot-to-warm", 1), op.Move("warm-to-cold", 0)]
        groups.insert(random.randint(len(groups) // 8, len(groups)), group)


def _insert_updates(random, groups, count, writes):
    """Insert updates, mostly after the first moves and behind late rows. Some are undone after a further change."""
    erasure_number = random.randrange(count)
    for number in range(count):
        first, last = random.choice((_draw_days(random, None), (op.DAYS[0], op.DAYS[-1])))
        interruption = random.choice(INTERRUPTIONS) if random.random() < 0.5 else ""
        change = random.randint(1, CHANGES_MAX) if interruption else 0
        group = [op.Write("upsert", first, _draw_slots(random, 1, 4), _draw_seed(random))]
        group.append(op.Update(first, last, _draw_seed(random), interruption, change))
        if number == erasure_number:
            group.append(op.Erase())
        elif random.random() < 0.2:
            # A row that a move takes to the lake after the backup may outlive the restore, by design.
            has_moves = interruption in ("overtake", "kill and move")
            group.insert(1 if has_moves else 0, op.Backup())
            group.append(op.Restore())
        if random.random() < 0.5:
            group += [_draw_change(random, "documents", writes), op.Move("merge", 2)][: random.randint(0, 2)]
            group.append(op.UndoUpdate(random.randint(1, CHANGES_MAX) if random.random() < 0.3 else 0))
        groups.insert(random.randint(len(groups) // 4, len(groups)), group)


def _insert_reopenings(random, groups):
    """Make rows wait for `move_when`: some before their first move, and others after it."""
    for first_place in (0, len(groups) // 3, len(groups) // 2, len(groups) * 3 // 4):
        reopening = op.Reopen(random.choice(op.OLD_DAYS[:-1]), _draw_seed(random), random.random() < 0.6)
        groups.insert(random.randint(first_place, first_place + len(groups) // 4), [reopening])


def _insert_drop(random, groups):
    """Drop the table in the second half of a history, and fill its successor."""
    drop = op.DropTable(random.random() < 0.5, random.choice(("--keep-rows", "--discard-rows")), _draw_seed(random))
    group = [drop, *_draw_first_rows(random), op.Move("hot-to-warm", 1), op.Move("warm-to-cold", 0)]
    groups.insert(random.randint(len(groups) // 2, len(groups)), group)


def _days_made_cold(operation):
    if getattr(operation, "transition", "") == "warm-to-cold":
        return set(range(operation.day + 1))
    return {operation.day} & set(op.OLD_DAYS) if getattr(operation, "way", "") == "archival" else set()


def _draw_read(random, readers, changed, cold):
    """Draw a read. Each reader has one weight for ranges without a cold unit, and one for the others."""
    most = max(sum(reader.weights[is_cold] for reader in readers.values()) for is_cold in (False, True))
    while True:
        first, last = _draw_days(random, changed)
        weights = [reader.weights[any(first <= day <= last for day in cold)] for reader in readers.values()]
        (name,) = random.choices([*readers, None], [*weights, most - sum(weights)])
        if name:
            return op.Read(name, first, last, _draw_seed(random))


def _draw_table(random, seed):
    """Consecutive seeds go through all types, in changing company."""
    names = sorted(TYPES)
    Random(seed * COLUMNS // len(names)).shuffle(names)
    return op.Table(
        databases=1 + seed % 2,
        key=KEY_TYPES[seed % len(KEY_TYPES)],
        types=(*(names[(seed * COLUMNS + n) % len(names)] for n in range(COLUMNS)), "enum"),
        late=random.choice(("replace", "replace", "replace", "keep", "refuse")),
        cold_rows=random.choice(("error", "error", "omit")),
        is_extreme=random.random() < 0.2,
    )


def _draw_collection(seed):
    return op.Collection(
        databases=1 + seed % 2,
        time_format=TIME_FORMATS[seed // 2 % len(TIME_FORMATS)],
        name="pressItems" * (seed % 3 == 0),
        late="replace" if seed % 7 == 6 else "accept" if seed % 4 == 0 else "refuse",
        strength=(0, 2, 0, 1, 0)[seed % 5],
    )


def _draw_moves(random, form):
    """Draw moves that take three units to the warm tier and at least two to the lake. No read splits a group."""
    first, second = ([op.Move("merge", 2), op.Move("warm-to-cold", day)] for day in (0, random.choice((1, 1, 2))))
    groups = [[op.Move("hot-to-warm", random.choice((0, 1)))], first, [op.Move("hot-to-warm", 2)], second]
    if form != "documents":
        groups.insert(random.choice((1, 3, 3)), [op.Move("merge", 2), op.Move("compress", 2)])
    groups.append([op.Compact()])
    for other in (op.Rehydrate(random.choice((0, 0, 1))), op.Sweep()):
        groups.insert(random.randint(3, len(groups)), [other])
    if form in existing.LAYOUTS:
        groups.insert(random.randint(2, len(groups)), [op.Untier(random.choice((0, 1)))])
    return groups


def _draw_change(random, form, writes):
    (kind,) = random.choices(("write", "delete", "alter", "reimport"), (76, 8, 12 if form != "documents" else 0, 4))
    if kind == "reimport":
        return op.Reimport(random.choice(op.OLD_DAYS[:-1]), _draw_seed(random))
    if kind == "delete":
        return op.Delete(random.choice(("command", "client")), *_draw_days(random, None), _draw_seed(random))
    if kind == "alter":
        return op.Alter(random.choice(("add", "add default", "rename", "drop", "widen")), _draw_seed(random))
    (way,) = random.choices(list(writes), list(writes.values()))
    (day,) = random.choices(op.DAYS, (4, 4, 3, 2, 1))
    if way == "archival" and day == op.OLD_DAYS[-1]:  # it would take the last old hot unit to the lake
        day = op.OLD_DAYS[0]
    return op.Write(way, day, _draw_slots(random, 1, 4), _draw_seed(random), random.random() < 0.25)


def _interleave(random, changes, moves):
    """Spread the groups of moves evenly over the changes, keeping their order."""
    placed = [(random.random(), [change]) for change in changes]
    placed += [((number + random.random()) / (len(moves) + 1), group) for number, group in enumerate(moves)]
    return [group for _, group in sorted(placed, key=lambda pair: pair[0])]


def _draw_days(random, changed):
    """Draw a first and a last day: often just the one that has changed, and sometimes all."""
    chance = random.random()
    if chance < 0.35 and changed is not None:
        return changed, changed
    if chance > 0.9:
        return op.DAYS[0], op.DAYS[-1]
    first = random.randrange(len(op.DAYS) - 1)
    return op.DAYS[first], random.choice(op.DAYS[first : first + 3])


def _draw_slots(random, least, most):
    return tuple(sorted(random.sample(op.SLOTS, random.randint(least, most))))


def _draw_seed(random):
    return random.randrange(10_000)
