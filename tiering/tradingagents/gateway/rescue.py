"""Keep documents that were moved out of MongoDB from being lost in a point-in-time recovery of PostgreSQL.

Tiering saves its copies of these documents in PostgreSQL, and the recovery discards every copy that was saved after its
target time. The affected documents are therefore copied back into MongoDB before the recovery.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

from pydantic import SecretStr

from tiering import errors
from tiering.context import load_policies
from tiering.embedded import Stack
from tiering.model.text import markdown, plural
from tiering.policy.spans import EPOCH
from tiering.settings import Settings, load_settings
from tiering.stores.opening import open_stores
from tiering.tradingagents.stubs.plan.manifest import MICROSECOND, manifest_of
from tiering.tradingagents.stubs.stores.server import ABSENT, open_stubs

log = logging.getLogger(__name__)


def warn_of_later_originals(at: datetime) -> list[str]:
    """Return warnings about archived MongoDB documents that recovering PostgreSQL to the time `at` could lose.

    The warnings go into the recovery plan. Only the application's MongoDB server needs to be reachable.
    """
    try:
        later = _count_later_originals(load_settings().platform_url, at)
    except errors.SettingsError:  # there is only a recovery kit
        return []
    except errors.TieringError as exc:
        return [f"the gateway's stubs cannot be read, so trimmed documents may be lost: {markdown(exc.cause)}"]
    return [
        f"the only copy of {plural(sum(counts.values()), 'trimmed document')} of {markdown(namespace)} was saved after "
        "this time. They are recalled first if the present PostgreSQL is running or embedded, and are lost otherwise."
        for namespace, counts in later.items()
    ]


def recall_later_originals(settings: Settings, stack_dir: Path | None, at: datetime) -> None:
    """Copy back into MongoDB the archived documents that a recovery of PostgreSQL to `at` would lose.

    A failure is only logged. The reconciliation after the recovery reports the remaining documents as lost.
    """
    try:
        if later := _count_later_originals(settings.platform_url, at):
            from tiering.tradingagents.gateway.api import recall_stubs  # deferred: it loads the query engine

            with _running_postgres(stack_dir), open_stores(settings, load_policies(settings.policies)) as stores:
                count = recall_stubs(stores, settings, [key for counts in later.values() for key in counts])
            log.warning("recalled %s before the recovery", plural(count, "trimmed document"))
    except errors.TieringError as exc:
        log.warning("trimmed documents could not be recalled before the recovery: %s", exc)


def _count_later_originals(url: SecretStr | None, at: datetime) -> dict[str, dict[object, int]]:
    """Count the archived documents whose only copy was saved after `at`, by collection and by group."""
    if url is None:
        return {}
    later: dict[str, dict[object, int]] = {}
    with open_stubs(url) as stubs:
        for namespace in sorted(stubs.namespaces()):
            for stub in stubs.find(namespace, ABSENT, "manifest", "refs"):
                # A member's time of saving may be unknown. The time in the stub's ObjectId, which is truncated to
                # seconds, plus one second is its upper bound.
                created = (stub["_id"].generation_time - EPOCH) // MICROSECOND
                until = (at - EPOCH) // MICROSECOND
                saved_times = (member.saved or created + 10**6 for member in manifest_of(stub).members)
                if count := sum(saved > until for saved in saved_times):
                    later.setdefault(namespace, {})[stub["_id"]] = count
    return later


@contextmanager
def _running_postgres(stack_dir: Path | None) -> Iterator[None]:
    """Start the embedded PostgreSQL server for the duration of the `with` block, if it is currently stopped."""
    has_data = stack_dir and (stack_dir / "postgres" / "PG_VERSION").exists()
    stack = Stack(stack_dir, {"postgres"}) if stack_dir and has_data else None
    if stack is None or stack.pids("postgres"):
        yield
        return
    try:
        stack.restart("postgres")
        yield
    finally:
        stack.stop("postgres")
