"""Open the stores in the process that runs a task, so that no connection crosses a task boundary.

Imports in tasks/ are inside the functions: the stores take two seconds to import, which would delay every flow run.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from tasks.watchdog import watch_progress
from tiering import context

if TYPE_CHECKING:
    from tiering.stores.opening import Stores


@contextmanager
def open_task_stores() -> Iterator[Stores]:
    """Open the stores under the run's watchdog, and pass the library's INFO lines on to the run's log."""
    # Prefect attaches its handler to the extra loggers, but leaves their level at the root's WARNING.
    logging.getLogger("tiering").setLevel(logging.INFO)
    with watch_progress(), context.open_current_stores() as stores:
        yield stores
