"""What every command and task starts with: the policy file, the open stores and the selected datasets.

Imports are inside the functions because `tiering --help` and a flow run's first line must not wait for the settings
and drivers to load.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING

from tiering import errors

if TYPE_CHECKING:
    from tiering.model import Dataset, Policies
    from tiering.policy.lint import Check, Finding
    from tiering.stores.opening import Stores

_open: ContextVar[Stores | None] = ContextVar("stores", default=None)


def load_policies(file: Path) -> Policies:
    """Read and validate a policy file.

    Raises:
        PolicyError: the file is unreadable or invalid.
    """
    from tiering.settings import read_policies

    return _parse(read_policies(file), str(file))


def lint_policies(file: Path, *more: Check) -> list[Finding]:
    """Return what `tiering policies lint` and `tiering doctor` report about a policy file.

    `more` are the checks that need a feature's code or read other files.

    Raises:
        PolicyError: the file is unreadable or invalid.
    """
    from tiering.policy.lint import PolicyFile, lint
    from tiering.settings import read_policies

    text = read_policies(file)
    return lint(PolicyFile(str(file), text, _parse(text, str(file))), more)


@functools.lru_cache(maxsize=4)
def _parse(text: str, file: str) -> Policies:
    """Cached because parsing takes 45 ms, as long as all steps of a small unit."""
    from tiering.policy.parser import parse_policies

    return parse_policies(text, file)


@contextmanager
def opened() -> Iterator[Stores]:
    """Open the stores named in the settings, and close their connections on exit.

    A nested call shares the stores of the outer one: a unit's steps run in one process, and connecting costs more than
    most steps.
    """
    if (current := _open.get()) is not None:
        yield current
        return
    from tiering.settings import load_settings
    from tiering.stores.opening import open_stores

    settings = load_settings()
    with open_stores(settings, load_policies(settings.policies)) as stores:
        token = _open.set(stores)
        try:
            yield stores
        finally:
            _open.reset(token)


def select_datasets(policies: Policies, dataset: str | None = None, data_class: str | None = None) -> list[Dataset]:
    """List the datasets that move between tiers: all of them, those of a data class, or one.

    Raises:
        BadArgument: there is no such class or dataset, or the dataset belongs to another class.
    """
    moving = [d for d in policies.datasets if d.state == "moves"]
    found = [d for d in moving if dataset in (None, d.name) and data_class in (None, d.policy.name)]
    if not found:
        subject = " ".join(name for name in (data_class, dataset) if name) or "any"
        known = ", ".join(f"{d.name} ({d.policy.name})" for d in moving)
        raise errors.BadArgument("choose datasets", subject, "no such tiered dataset", f"Tiered datasets: {known}.")
    return found
