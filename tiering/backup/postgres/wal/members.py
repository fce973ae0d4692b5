"""Advance or drop the WAL archiver's replication slot on the standby servers of a multi-host connection URL.

A former primary keeps its slots when it becomes a standby, and an unused slot would retain WAL indefinitely.
"""

from __future__ import annotations

from collections.abc import Callable

from pydantic import SecretStr

from tiering.backup.stores.postgres.wal import WalServer
from tiering.errors import TieringError
from tiering.stores.postgres.urls import member_urls


def advance_standby_slots(url: SecretStr, slot_name: str, system_id: str, stored_lsn: int) -> list[str]:
    """Advance the archiver's replication slot on each standby, so that already archived WAL can be removed.

    Return a message for each host where that failed. The slot is not dropped, because it keeps the WAL that the
    archiver needs if that standby is promoted.
    """
    return _change_unused_slots(url, slot_name, system_id, lambda server: server.advance_slot(slot_name, stored_lsn))


def drop_standby_slots(url: SecretStr, slot_name: str, system_id: str) -> list[str]:
    """Drop the slot on each standby, and return a message for each host where that failed."""
    return _change_unused_slots(url, slot_name, system_id, lambda server: server.drop_slot(slot_name))


def describe_left_slot(slot_name: str, host: str) -> str:
    """Return a warning that a replication slot left on `host` may retain WAL until the disk is full."""
    return (
        f"if {host} runs as a standby and has the replication slot {slot_name}, that slot retains WAL until the "
        f"disk is full. Run there: SELECT pg_drop_replication_slot('{slot_name}')"
    )


def _change_unused_slots(
    url: SecretStr, slot_name: str, system_id: str, change: Callable[[WalServer], None]
) -> list[str]:
    urls = member_urls(url)
    if len(urls) == 1:
        return []
    problems = []
    for address, member_url in urls.items():
        server = WalServer(member_url)
        try:
            slot = server.slot(slot_name)
            if slot and not slot.is_active and server.is_standby_of(system_id):
                change(server)
        except TieringError as exc:
            problems.append(
                f"{describe_left_slot(slot_name, address)}. The archiver cannot change the slot itself: {exc.cause}"
            )
    return problems
