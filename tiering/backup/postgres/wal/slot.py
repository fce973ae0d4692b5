"""Release the WAL archiver's replication slot when archiving ends. An unused slot retains WAL until a disk is full."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from pydantic import SecretStr

from tiering.backup.catalogue import Catalogue
from tiering.backup.plan.synchronous import is_named_standby
from tiering.backup.postgres.wal.archive import STORE
from tiering.backup.postgres.wal.members import drop_standby_slots
from tiering.backup.postgres.wal.stream import APPLICATION_NAME, SLOT
from tiering.backup.stores.postgres.wal import WalServer
from tiering.backup.stores.postgres.wal_stream import WalStream
from tiering.process.waiting import wait_while
from tiering.stores.operators.patroni import Patroni

DROP = f"SELECT pg_drop_replication_slot('{SLOT}')"
RELEASE_SECONDS = 3.0
"""How long the server may take to notice that this installation's receiver has disconnected."""
_RECONNECT_SECONDS = 1.0
"""How long to watch an unused replication slot before concluding that no archiver is running.

A running archiver briefly disconnects from its slot in order to advance it.
"""


def release_slot(catalogue: Catalogue, url: SecretStr, source: str, patroni: Patroni | None = None) -> Iterator[str]:
    """Drop the archiver's replication slot, and yield messages for the operator.

    The slot is kept if it is in use, or if it may belong to another Tiering installation.

    Raises:
        StoreUnavailable: the server or the backup location is unreachable.
    """
    server = WalServer(url)

    def is_slot_active() -> bool:
        slot = server.slot(SLOT)
        return slot is not None and slot.is_active

    wait_while(is_slot_active, RELEASE_SECONDS, 0.1)
    wait_while(lambda: not is_slot_active(), _RECONNECT_SECONDS, 0.1)
    slot = server.slot(SLOT)
    if slot is None:
        return
    if slot.is_active:
        yield (
            f"the replication slot {SLOT} is in use by another archiver, so it was not dropped. When that "
            f"archiver has ended: {DROP}"
        )
        return

    # Every installation uses this slot name by default. Without WAL in this vault, the slot may be another's.
    with closing(WalStream(url, f"{APPLICATION_NAME} check")) as stream:
        system_id = stream.identify().system_id
    if not catalogue.covered_ranges(STORE, source, system_id):
        yield (
            f"the replication slot {SLOT} was not dropped, because this backup location has no WAL from it. If "
            f"the slot is unused: {DROP}"
        )
        return
    if patroni:
        # Patroni's configuration changes first, or Patroni would create the slot again.
        patroni.set_slot(SLOT, is_kept=False)
    server.drop_slot(SLOT)
    yield f"dropped the replication slot {SLOT}, which would retain WAL until the disk is full. The backups are kept."
    yield from drop_standby_slots(url, SLOT, system_id)
    if is_named_standby(server.standby_names(), APPLICATION_NAME):
        yield f"ALARM: commits may wait for the archiver: remove {APPLICATION_NAME} from synchronous_standby_names"
