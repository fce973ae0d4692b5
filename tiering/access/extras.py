"""Define the client's optional dependencies (extras), and import the modules that need them on demand.

The full package `tiering` installs all of these dependencies. The smaller package `tiering-client` offers them as
extras (infra/client/pyproject.toml). Code that needs an extra is kept in separate modules, which the rest of the client
loads through `Extra.module`.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any

from tiering import errors
from tiering.access.forks import delay_forks

log = logging.getLogger(__name__)

_deferred_modules: list[_DeferredModule] = []


@dataclass(frozen=True)
class Extra:
    """An optional dependency group of `tiering-client`. `packages` holds the import names of its packages."""

    name: str
    purpose: str
    packages: tuple[str, ...]

    @cached_property
    def is_installed(self) -> bool:
        """Whether all packages of this extra can be found. The check does not import them."""
        return all(map(find_spec, self.packages))

    def require(self, operation: str, subject: str, cause: str = "", alternative: str = "") -> None:
        """Raise MissingExtra if this extra is not installed. `alternative` adds another remedy to the hint."""
        if not self.is_installed:
            cause = f"{cause or self.purpose + ' need'} the extra `{self.name}`, which is not installed"
            hint = f"Install the client's wheel as `tiering-client[{self.name}]`, and restart. {alternative}"
            raise errors.MissingExtra(operation, subject, cause, hint.strip())

    def module(self, name: str, *exports: str) -> Any:
        """Return a lazy proxy for a module, which imports the module when an attribute is first used.

        That first use raises MissingExtra if this extra is not installed. If the module is a package that itself
        imports names lazily, pass the names that you use, so that `load` imports them in advance too.
        """
        module = _DeferredModule(self, name, exports)
        _deferred_modules.append(module)
        return module


class _DeferredModule:
    def __init__(self, extra: Extra, name: str, exports: tuple[str, ...]) -> None:
        self._extra = extra
        self._name = name
        self._exports = exports

    def __getattr__(self, attribute: str) -> Any:
        if attribute.startswith("_"):  # debuggers and `inspect` probe for such names
            raise AttributeError(attribute)
        value = getattr(load(self), attribute)
        setattr(self, attribute, value)
        return value


def load(module: Any) -> ModuleType:
    """Import a lazy module from `Extra.module` now. Raises MissingExtra.

    This blocks, so call it at a time or in a thread where waiting is acceptable.
    """
    module._extra.require("import", module._name)
    with delay_forks():
        imported = import_module(module._name)
        for export in module._exports:
            getattr(imported, export)
    return imported


def preload(extras: Collection[Extra]) -> None:
    """Import the modules of those extras that are installed. A broken package fails only the calls that need it."""
    for module in _deferred_modules:  # an import may append to the list
        if module._extra in extras and module._extra.is_installed:
            try:
                load(module)
            except (ImportError, AttributeError, ValueError) as exc:  # the last two with incompatible versions
                log.warning("the extra `%s` cannot be imported: %s", module._extra.name, exc)


_LAKE_PACKAGES = ("botocore", "duckdb", "fsspec", "numba", "pyiceberg", "redis", "tenacity")

DOCUMENTS = Extra("documents", "MongoDB's documents", ("pymongo",))
ARROW = Extra("arrow", "Arrow tables and DataFrames", ("pyarrow", "pandas"))
COLD = Extra("cold", "cold reads", (*DOCUMENTS.packages, *ARROW.packages, *_LAKE_PACKAGES))
LIFECYCLE = Extra(
    "lifecycle", "deletes and archival writes", (*COLD.packages, "alembic", "cryptography", "great_expectations")
)
CALENDARS = Extra("calendars", "TTLs that follow trading hours", ("exchange_calendars",))
TRACES = Extra("traces", "OpenTelemetry spans", ("opentelemetry", "opentelemetry.trace"))

ARROW.module("pandas")  # for `preload`: pyarrow imports it at its first conversion
