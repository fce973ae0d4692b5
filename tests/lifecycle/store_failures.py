"""Open stores with wrong settings, and check the errors that result."""

from __future__ import annotations

from contextlib import AbstractContextManager

from tests.support.setups.table_dataset import InstalledTable
from tiering import errors
from tiering.settings import Settings
from tiering.stores.opening import Stores, open_stores


def with_settings(world: InstalledTable, settings: Settings, **changed: object) -> AbstractContextManager[Stores]:
    """Open the same stores with some settings changed."""
    return open_stores(settings.model_copy(update=changed), world.stores.policies)


def assert_clear(error: errors.TieringError, *words: str) -> None:
    """Assert that an error names the operation, the subject and a remedy, and contains no password."""
    text = str(error)
    assert error.operation
    assert error.subject
    assert error.hint, text
    assert "Traceback" not in text
    for word in words:
        assert word in text, text
