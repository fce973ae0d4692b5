"""Record the parameters of each run of `tiering seed`, which generates sample data, in the audit trail.

With these parameters, the same sample rows can later be generated again in order to find and remove them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering.model import Unit
from tiering.stores.ledger.audit import list_audit_details
from tiering.stores.ledger.units import append_audit
from tiering.stores.opening import Stores

ACTION = "seed"


@dataclass(frozen=True, slots=True)
class SeedRecord:
    """The parameters with which one `tiering seed` run generated one dataset's samples.

    They reproduce the samples without the policy file, which may have changed since.

    Attributes:
        periods: The time ranges that were filled, each with the dates of a table's rows. It is empty for a table that
            is not tiered.
        checksum: A hash of the first rows, which shows whether an upgrade, such as of NumPy, has changed the generator.
    """

    dataset: str
    now: datetime
    symbols: int
    seed: int
    periods: Mapping[Unit, Sequence[datetime]]
    checksum: str = ""


def append_seed_record(stores: Stores, record: SeedRecord) -> None:
    """Record the parameters of a `tiering seed` run in the audit trail.

    Call this before writing any samples, so that the rows of a killed run can be removed too.
    """
    units = [[unit.begin, unit.end, *times] for unit, times in record.periods.items()]
    details = {"at": record.now, "symbols": record.symbols, "seed": record.seed, "checksum": record.checksum}
    with stores.warm.transaction("record the seeding of", record.dataset) as connection:
        append_audit(connection, "tiering", ACTION, record.dataset, None, details | {"units": units})


def read_seed_records(stores: Stores) -> dict[str, list[SeedRecord]]:
    """Return the recorded parameters of all `tiering seed` runs, by dataset."""
    with stores.warm.transaction("list", "the runs of seed", read_only=True) as connection:
        rows = list_audit_details(connection, ACTION)
    records: dict[str, list[SeedRecord]] = {}
    for dataset, details in rows:
        periods = {}
        for texts in details["units"]:
            begin, end, *times = map(datetime.fromisoformat, texts)
            periods[Unit(dataset, begin, end)] = times
        now = datetime.fromisoformat(details["at"])
        record = SeedRecord(dataset, now, details["symbols"], details["seed"], periods, details["checksum"])
        records.setdefault(dataset, []).append(record)
    return records
