"""Find out which tier holds each time range of each dataset, for the web pages and `tiering status`. Read-only."""

from __future__ import annotations

from dataclasses import replace

from tiering import errors
from tiering.lifecycle import list_stopped_work, select_holds
from tiering.lifecycle.planning import with_age_rule
from tiering.model import State
from tiering.monitor.hot_tiers import hot_tier_of, measure_child_table
from tiering.monitor.plan.data_map import DatasetMap, add_child_rows, overlay_units, to_units
from tiering.monitor.stores.units import moved_units, size_when_hot
from tiering.stores.ledger.conflicts import read_conflict_count
from tiering.stores.ledger.installation import is_ledger_installed
from tiering.stores.ledger.kept_ranges import kept_ranges
from tiering.stores.ledger.statistics import last_moved_at
from tiering.stores.opening import Stores


def collect_maps(stores: Stores) -> list[DatasetMap]:
    """Return a `DatasetMap` for every tiered dataset, showing where its data is stored.

    If a dataset's hot tier cannot be read, its map records the cause in `problem`.

    Raises:
        NotFound: Tiering is not installed yet.
        TieringError: Tiering's metadata cannot be read.
    """
    with stores.warm.transaction("read", "the ledger", read_only=True) as connection:
        if not is_ledger_installed(connection):
            raise errors.NotFound(
                "read", "the ledger", "Tiering is not installed in this database yet", "Run `tiering install`."
            )
    datasets = [dataset for dataset in stores.policies.datasets if dataset.is_tiered]
    hot = {}
    failures = dict[str, errors.TieringError]()
    child_tables = {}
    for dataset in datasets:
        hot_tier = hot_tier_of(stores, dataset)
        try:
            if dataset.name not in failures and hot_tier.is_configured():
                hot[dataset.name] = hot_tier.survey()
                if dataset.parent:
                    child_tables[dataset.name] = measure_child_table(stores, dataset)
        except errors.StoreUnavailable as exc:  # each further attempt would wait for its own timeout
            failures |= {other.name: exc for other in datasets if other.hot == dataset.hot and other.name not in hot}
        except errors.TieringError as exc:
            failures[dataset.name] = exc
    holds = stores.ledger.holds()
    quarantined = stores.ledger.moves(None, [State.QUARANTINED])
    stopped_work = list_stopped_work(stores, datasets)
    datasets = [with_age_rule(stores, dataset) for dataset in datasets]  # for the forecast of costs
    maps = []
    # The ledger is read last, so that a unit that moves meanwhile is found at its new location.
    with stores.warm.transaction("read", "the ledger", read_only=True) as connection:
        for dataset in datasets:
            name = dataset.name
            failure = failures.get(dataset.name)
            residences, newest = hot.get(name, ([], None))
            is_complete = hot_tier_of(stores, dataset).surveys_moved_units and not failure
            moved = [] if is_complete else moved_units(connection, dataset)
            # A table of ours is created by its first flow run.
            is_unused = isinstance(failure, errors.NotFound) and not moved and not dataset.table
            maps.append(
                DatasetMap(
                    dataset,
                    overlay_units(*moved, to_units(dataset, residences)),
                    newest,
                    holds=select_holds(connection, stores.policies, dataset, holds).holds,
                    quarantined=tuple(move.unit.begin for move in quarantined if move.unit.dataset == name),
                    when_hot=size_when_hot(connection, name),
                    kept=kept_ranges(connection, dataset.root.name),
                    problem=failure.cause if failure and not is_unused else "",
                    conflict_count=read_conflict_count(connection, name) if dataset.hot == "mongodb" else 0,
                    moved_at=last_moved_at(connection, name),
                    unfinished=tuple(work for work in stopped_work if work.dataset == name),
                )
            )
    by_name = {data_map.dataset.name: data_map for data_map in maps}
    for name, in_table in child_tables.items():
        child = by_name[name]
        root = by_name[child.dataset.root.name]
        by_name[name] = replace(child, units=add_child_rows(child.units, root.units, in_table))
    return list(by_name.values())
