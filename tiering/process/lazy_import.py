"""Postpone the import of modules that a third-party library loads at once although Tiering never uses them.

Design decision 28 in `docs/decisions/` has the details.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any


class _Placeholder(ModuleType):
    """A placeholder that imports the real module on the first attribute access."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # the import system's own probes must not trigger the import
            raise AttributeError(name)
        self.unregister()
        return getattr(importlib.import_module(self.__name__), name)

    def unregister(self) -> None:
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]


@contextmanager
def deferred_imports(*names: str) -> Iterator[None]:
    """Make imports of these modules within the block return lazy placeholders. Later imports are unaffected."""
    placeholders = [_Placeholder(name) for name in names if name not in sys.modules]
    sys.modules.update({module.__name__: module for module in placeholders})
    try:
        yield
    finally:
        for module in placeholders:
            module.unregister()
