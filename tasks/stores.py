"""Open the databases and buckets inside the process that runs a task, so that no connection is passed between tasks.

Tasks call the library through its packages' lazy exports, which import a module on first use. Importing the whole
library would delay each run by seconds.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from tiering import context

from .watchdog import watch_progress

if TYPE_CHECKING:
    from tiering.stores.opening import Stores


@contextmanager
def open_task_stores() -> Iterator[Stores]:
    """Open the configured databases and buckets for a task. The task is stopped if it makes no progress within the
    block.
    """
    with watch_progress(), context.open_current_stores() as stores:
        yield stores
