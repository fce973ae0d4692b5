"""The setup that every command and Prefect task starts with.

This package loads the policy file, connects to the databases and S3, and selects the datasets to work on. Imports are
inside the functions, so that `tiering --help` and a flow run's first log line need not wait for the settings and
drivers to load.
"""

from __future__ import annotations

import functools
import logging
import math
import threading
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from tiering import errors

if TYPE_CHECKING:
    from tiering.model import Dataset, Policies
    from tiering.policy.lint import Check, LintFinding
    from tiering.settings import Settings
    from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

_current_stores: ContextVar[Stores | None] = ContextVar("stores", default=None)
_idle_stores: ContextVar[_IdleStores | None] = ContextVar("kept_stores", default=None)


def load_policies(file: Path) -> Policies:
    """Read and validate a policy file.

    Raises:
        PolicyError: the file is unreadable or invalid.
    """
    from tiering.settings import read_policies

    return _parse_policies_cached(read_policies(file), str(file))


def lint_policies(file: Path, *checks: Check) -> list[LintFinding]:
    """Check a policy file for likely mistakes, and return the findings for `tiering policies lint` and `tiering
    doctor`.

    `checks` are additional checks from packages that this one cannot import.

    Raises:
        PolicyError: The file is unreadable or invalid.
    """
    from tiering.context.schemas import lint_schemas
    from tiering.context.suite_files import lint_suite_files
    from tiering.policy.lint import PolicyFile, lint
    from tiering.settings import read_policies

    text = read_policies(file)
    return lint(
        PolicyFile(str(file), text, _parse_policies_cached(text, str(file))), (lint_schemas, lint_suite_files, *checks)
    )


def backup_retention_days(file: Path) -> int:
    """Return the longest retention of a backup, or 0 if the policy file defines no backups."""
    from tiering.policy.backups import longest_lifetime, parse_strategy
    from tiering.settings import read_policies

    try:
        strategy = parse_strategy(read_policies(file), str(file))
    except errors.PolicyError:
        return 0
    return math.ceil(longest_lifetime(strategy) / timedelta(days=1))


@functools.lru_cache(maxsize=4)
def _parse_policies_cached(text: str, file: str) -> Policies:
    """Parse a policy file, and cache the result. Parsing takes 45 ms, which is as long as a whole small move."""
    from tiering.policy.parser import parse_policies

    return parse_policies(text, file)


@contextmanager
def open_current_stores() -> Iterator[Stores]:
    """Yield the connections to the configured databases and S3 buckets (a `Stores` object), and close them on exit.

    A nested call shares the connections of the outer call. See also `reuse_stores`.
    """
    if (current_stores := _current_stores.get()) is not None:
        yield current_stores
        return
    from tiering.settings import load_settings, read_variables
    from tiering.stores.opening import open_stores
    from tiering.upgrade.readers.shipped_policy import require_same_policy

    settings = load_settings()
    lines, exported = read_variables()
    pool = _idle_stores.get()
    policies = load_policies(settings.policies)
    with pool.borrow(settings, policies) if pool else open_stores(settings, policies) as stores:
        require_same_policy(lines | exported, settings.policies, functools.partial(_has_ledger_setting, stores))
        token = _current_stores.set(stores)
        try:
            yield stores
        finally:
            _current_stores.reset(token)


def _has_ledger_setting(stores: Stores, name: str) -> bool:
    from tiering.stores.ledger.installation import has_setting

    with stores.warm.transaction("read", "the ledger", read_only=True) as connection:
        return has_setting(connection, name)


@contextmanager
def reuse_stores() -> Iterator[None]:
    """Within this block, keep the connections of `open_current_stores` open between calls, because connecting is slow.

    This also applies to calls in threads that have a copy of this context, as Prefect's threads have.
    """
    pool = _IdleStores()
    token = _idle_stores.set(pool)
    try:
        yield
    finally:
        _idle_stores.reset(token)
        pool.close()


class _IdleStores:
    """A pool of open `Stores` objects. Each is lent to one thread at a time, so threads share no connections."""

    def __init__(self) -> None:
        self._idle: list[tuple[Settings, Stores, ExitStack]] = []
        self._lock = threading.Lock()
        self._is_closed = False

    @contextmanager
    def borrow(self, settings: Settings, policies: Policies) -> Iterator[Stores]:
        """Yield an idle `Stores` object from the pool, or open a new one, and put it into the pool afterwards.

        An object is not reused after an error, or after the settings or the policy have changed.
        """
        from tiering.stores.opening import open_stores

        with self._lock:
            idle = self._idle.pop() if self._idle else None
        with idle[2] if idle else ExitStack() as exit_stack:
            if idle and (idle[0], idle[1].policies) == (settings, policies):
                stores = idle[1]
            else:
                exit_stack.close()
                stores = exit_stack.enter_context(open_stores(settings, policies))
            yield stores
            with self._lock:
                if not self._is_closed:
                    self._idle.append((settings, stores, exit_stack.pop_all()))

    def close(self) -> None:
        """Close the idle connections in the pool. Connections that are in use are closed when they are returned."""
        with self._lock:
            self._is_closed = True
            idle = self._idle
            self._idle = []
        for _, _, exit_stack in idle:
            exit_stack.close()


def select_datasets(policies: Policies, dataset: str | None = None, data_class: str | None = None) -> list[Dataset]:
    """List the datasets that move between tiers: all of them, those of a data class, or one with its children.

    Raises:
        BadArgument: there is no such class or dataset, or the dataset belongs to another class.
    """
    tiered = [d for d in policies.datasets if d.is_tiered]
    children = {child.name for d in tiered if d.name == dataset for child in d.family}
    selection = [
        d for d in tiered if (dataset in (None, d.name) or d.name in children) and data_class in (None, d.policy.name)
    ]
    if not selection:
        if its_class := next((d.policy.name for d in tiered if d.name == dataset), None):
            cause = f"the dataset belongs to the class {its_class}, not to {data_class}"
            raise errors.BadArgument(
                "choose datasets",
                str(dataset),
                cause,
                "Choose the dataset's own class, or run the deployment of that class.",
            )
        subject = " ".join(name for name in (data_class, dataset) if name) or "any"
        names = ", ".join(f"{d.name} ({d.policy.name})" for d in tiered)
        hint = (
            f"Choose one of these datasets: {names}."
            if tiered
            else "No dataset in the policy file is set to move. To check the file, run `tiering policies lint`."
        )
        raise errors.BadArgument("choose datasets", subject, "the policy file has no such tiered dataset", hint)
    return selection


def choose_datasets(
    policies: Policies, data_class: str | None, dataset: str | None, *, has_mongo: bool
) -> list[Dataset]:
    """List the datasets that a run for this data class or dataset works on. Empty for a class whose datasets never
    move.

    Without MongoDB, a run that also covers tables or files leaves out the collections, with a warning.

    Raises:
        BadArgument: there is no such class or dataset, or the dataset belongs to another class.
    """
    from tiering.policy.kinds import rules_of
    from tiering.policy.usage import MONGODB

    idle_classes = [policy.name for policy in policies.classes if not policies.of_class(policy.name)]
    if dataset is None and data_class in idle_classes:
        return []
    selection = select_datasets(policies, dataset, data_class)
    collection_names = [chosen.name for chosen in selection if MONGODB in rules_of(chosen).needs]
    if has_mongo or len(collection_names) in (0, len(selection)):
        return selection
    log.warning(
        "These collections are left out, because TIERING_HOT_MONGO_URL is not set: %s", ", ".join(collection_names)
    )
    return [chosen for chosen in selection if chosen.name not in collection_names]


def select_families(policies: Policies, names: Collection[str]) -> list[Dataset]:
    """List the named datasets with all their parents and children, parents first."""
    root_names = {dataset.root.name for dataset in policies.datasets if dataset.name in names}
    return [dataset for dataset in policies.datasets if dataset.root.name in root_names]
