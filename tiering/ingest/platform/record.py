"""What the ledger knows of a platform: how far it was followed, and whether the system was switched over."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from datetime import datetime

from tiering.errors import PermanentError
from tiering.ingest.platform.plan.bars import Group
from tiering.ingest.platform.stores.ledger import put_adopted, read_adopted, remove_adopted
from tiering.ingest.platform.stores.mongo import Mark
from tiering.stores.opening import Stores

ALL = ""
"""The platform of what concerns every one: a host has more names than one."""

SUBJECT = "the platform's database"


@dataclass(frozen=True, slots=True)
class Switched:
    """When the system took the platform's place.

    Attributes:
        digests: of the platform's collections then.
    """

    at: datetime
    digests: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Followed:
    """How far a platform was followed.

    Attributes:
        marks: collection → database → how far.
        scales: what volumes and amounts of its bars count for.
    """

    rounds: int = 0
    marks: Mapping[str, Mapping[str, Mark]] = field(default_factory=dict)
    scales: Mapping[Group, tuple[int, int]] = field(default_factory=dict)


@contextmanager
def writing(stores: Stores) -> Iterator[None]:
    """Let one process at a time write what the platform has, and none after the switch.

    Raises:
        LeaseHeld: another one does it now.
        PermanentError: the system was switched over.
    """
    with alone(stores):
        if done := switched(stores):
            hint = "The datasets are newer than the platform now. `tiering adopt back` makes the platform count again."
            raise PermanentError("adopt", SUBJECT, f"this system took its place at {done.at.isoformat()}", hint)
        yield


def alone(stores: Stores) -> AbstractContextManager[object]:
    """Let one process at a time write documents of a platform; LeaseHeld while another one does."""
    return stores.warm.exclusive("adopt", SUBJECT, "Is `tiering adopt follow` running? It brings the same.")


def switched(stores: Stores) -> Switched | None:
    """Look whether, and when, the system was switched over."""
    with stores.warm.transaction("read", SUBJECT, read_only=True) as connection:
        found = read_adopted(connection, ALL).get("switched")
    return Switched(datetime.fromisoformat(found["at"]), found["digests"]) if found else None


def put_switched(stores: Stores, done: Switched) -> None:
    """Record the switch."""
    with stores.warm.transaction("record", SUBJECT) as connection:
        put_adopted(connection, ALL, "switched", {"at": done.at.isoformat(), "digests": dict(done.digests)})


def forget_switched(stores: Stores) -> None:
    """Make the platform count again."""
    with stores.warm.transaction("record", SUBJECT) as connection:
        remove_adopted(connection, ALL, "switched")


def followed(stores: Stores, address: str) -> Followed:
    """Read how far a platform was followed."""
    with stores.warm.transaction("read", SUBJECT, read_only=True) as connection:
        found = read_adopted(connection, address).get("followed")
    if not found:
        return Followed()
    marks = {
        collection: {database: Mark.from_plain(mark) for database, mark in those.items()}
        for collection, those in found["marks"].items()
    }
    scales = {(vendor, is_early): (volume, amount) for vendor, is_early, volume, amount in found["scales"]}
    return Followed(found["rounds"], marks, scales)


def put_followed(stores: Stores, address: str, state: Followed) -> None:
    """Record how far a platform was followed."""
    marks = {
        collection: {database: mark.as_plain() for database, mark in those.items()}
        for collection, those in state.marks.items()
    }
    scales = [[*group, *factors] for group, factors in state.scales.items()]
    with stores.warm.transaction("record", SUBJECT) as connection:
        put_adopted(connection, address, "followed", {"rounds": state.rounds, "marks": marks, "scales": scales})
