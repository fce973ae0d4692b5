"""Define the ownership claim, and the rules for telling the owner database from copies of it.

A claim records which PostgreSQL database owns an installation's S3 buckets and MongoDB databases.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from enum import StrEnum
from json import dumps, loads

from tiering import errors
from tiering.model.buckets import is_directory

PREFIX = "_owner/"
"""The key prefix of the objects that record which database owns a bucket. They are never changed or deleted."""

LAKE = "lake"
FILES = "files bucket"
VAULT = "backup location"
HOT_MONGO = "hot MongoDB"
WARM_MONGO = "warm MongoDB"
"""The name of the warm MongoDB database in ownership records. The counters that detect restores use the same name."""

SETTINGS = {
    LAKE: "TIERING_LAKE or TIERING_LAKE_BUCKET",
    FILES: "TIERING_FILES_BUCKET",
    VAULT: "TIERING_BACKUP_BUCKET or TIERING_BACKUP_DIR",
    HOT_MONGO: "TIERING_HOT_MONGO_URL",
    WARM_MONGO: "TIERING_WARM_MONGO_URL",
}

GUIDE = "docs/reference/backups.md#staging-copies"
RESTORE_RUNBOOK = "docs/runbooks/restore.md"
_TAKE_OVER_HINT = "run `tiering take-over` to see what making this database the owner would change"
_ADDRESSES_MAX = 32
"""How many earlier addresses an ownership record keeps. An SSH tunnel, for example, may use a new port each time."""


@dataclass(frozen=True, slots=True)
class DatabaseIdentity:
    """The properties that distinguish a PostgreSQL database from copies of it.

    Attributes:
        system_id: The cluster's system identifier, or empty if the role may not read it.
        addresses: The hosts and ports at which the database is reached, and the data folder of an embedded server.
        started_at: When the server started, to the microsecond. No copy has the same value.
        recovery_id: An ID that `tiering recover` and `tiering rebuild` assign anew to each data directory that they
            restore.
    """

    name: str
    oid: int
    system_id: str
    addresses: tuple[str, ...]
    started_at: str
    is_side_copy: bool = False
    recovery_id: str = ""

    def __str__(self) -> str:
        return f"{self.name} at {self.addresses[0]}"

    def has_lineage_of(self, other: DatabaseIdentity) -> bool:
        """Return whether both identities describe the same database in one cluster, or in physical copies of it."""
        is_same_cluster = self.system_id == other.system_id or not (self.system_id and other.system_id)
        return is_same_cluster and (self.name, self.oid) == (other.name, other.oid)

    def has_address_of(self, other: DatabaseIdentity) -> bool:
        """Return whether both identities have the same database name and at least one address in common."""
        return self.name == other.name and not set(self.addresses).isdisjoint(other.addresses)

    def is_running_as(self, other: DatabaseIdentity) -> bool:
        """Return whether both identities were read from the same running server, with the same database name.

        If so, it does not matter whether their addresses differ.
        """
        return self._has_same_cluster(other) and self.started_at == other.started_at

    def continues_owner(self, owner: DatabaseIdentity) -> bool:
        """Return whether this is the same database as `owner`, allowing for a restart, a promotion or an in-place
        restore.
        """
        # A side copy from `tiering restore` is a copy even at the owner's address.
        if self.is_side_copy and not owner.is_side_copy:
            return False
        is_in_place = self._has_same_cluster(owner) and self.has_address_of(owner)
        return is_in_place or self.is_running_as(owner)

    def _has_same_cluster(self, other: DatabaseIdentity) -> bool:
        # The OID is only a fallback: a dump that is restored under the same name in the same cluster gets a new OID,
        # but is still the owner.
        if self.system_id and other.system_id:
            return (self.system_id, self.name) == (other.system_id, other.name)
        return self.has_lineage_of(other)


@dataclass(frozen=True, slots=True)
class OwnerClaim:
    """A record which states that one PostgreSQL database owns an installation's buckets and MongoDB databases.

    PostgreSQL, the buckets and MongoDB each hold a copy. The copy in PostgreSQL is kept up to date.

    Attributes:
        epoch: A counter that increases each time a database takes over the ownership.
        token: A random value that distinguishes two concurrent take-overs with the same epoch.
        locations: Maps the label of each owned bucket or database to the working directory from which it was claimed.
        is_ended: Whether Tiering has been uninstalled.
    """

    installation_id: str
    epoch: int
    token: str
    database: DatabaseIdentity
    locations: Mapping[str, str] = field(default_factory=dict)
    claimed_by: str = ""
    claimed_at: str = ""
    is_ended: bool = False

    def to_json(self) -> str:
        """Serialize this ownership record as JSON, for storing it in PostgreSQL, a bucket or MongoDB."""
        # A list of pairs, because the order of the locations matters and the ledger's jsonb would sort an object's
        # keys.
        return dumps(asdict(self) | {"locations": list(self.locations.items())})

    @classmethod
    def from_json(cls, text: str | bytes, subject: str) -> OwnerClaim:
        """Parse an ownership record from JSON, ignoring keys added by later versions. Raise CorruptCopy if it is
        malformed.
        """
        try:
            document = loads(text)
            database = {key.name: document["database"][key.name] for key in fields(DatabaseIdentity)}
            database["addresses"] = tuple(database["addresses"])
            identity = DatabaseIdentity(**database)
            values = {key.name: document[key.name] for key in fields(cls)}
            values.update(epoch=int(values["epoch"]), database=identity, locations=dict(values["locations"]))
            return cls(**values)
        except (ValueError, TypeError, KeyError, RecursionError) as exc:
            hint = (
                "Remove the damaged record. Tiering writes it again when it runs with the database that owns the "
                "other stores."
            )
            raise errors.CorruptCopy(
                "read", subject, "this record should say which database owns the store, but it is malformed", hint
            ) from exc

    def names_lineage_of(self, database: DatabaseIdentity) -> bool:
        """Return whether `database` is the owner named in this record, or a physical copy of that owner."""
        return database.has_lineage_of(self.database)

    def with_current_identity(self, database: DatabaseIdentity, locations: Mapping[str, str]) -> OwnerClaim:
        """Return this ownership record updated with the owner's current identity, and with any new addresses and
        buckets.
        """
        old_identity = self.database
        addresses = tuple(dict.fromkeys((*old_identity.addresses[:_ADDRESSES_MAX], *database.addresses)))
        if set(database.addresses) <= set(old_identity.addresses):
            addresses = old_identity.addresses
        identity = replace(database, addresses=addresses, system_id=database.system_id or old_identity.system_id)
        new_locations = [
            (location, directory) for location, directory in locations.items() if location not in self.locations
        ]
        return replace(self, database=identity, locations={**self.locations, **dict(new_locations)})


@dataclass(frozen=True, slots=True)
class LedgerFacts:
    """The identity and state of the configured PostgreSQL database, for deciding whether it owns the buckets.

    Attributes:
        may_record: Whether the table for the ownership record exists, and this session may write to it.
        is_used: Whether Tiering has recorded moved data or restore counters here. Only read if there is no ownership
            record.
        was_copied: Whether the application's tables are now in another database or cluster than when they were
            recorded. Only read if there is no ownership record.
        needs_lake: Whether any data is recorded in the cold tier. Only read if the cold tier's bucket is new and empty.
    """

    database: DatabaseIdentity
    claim: OwnerClaim | None
    may_record: bool
    is_standby: bool
    is_used: bool = True
    was_copied: bool = False
    needs_lake: bool = False


@dataclass(frozen=True, slots=True)
class StoreFacts:
    """The ownership record (claim) found in a bucket or MongoDB database, and whether that storage has been used.

    Attributes:
        number: The number in the key of a bucket's newest claim, or 0 if there is no claim.
        has_history: Whether any Tiering installation has written data there. Only read if there is no valid claim.
    """

    name: str
    location: str
    claim: OwnerClaim | None = None
    number: int = 0
    has_history: bool = False
    exists: bool = True

    def __str__(self) -> str:
        return store_label(self.name, self.location)

    def is_new_lake_of(self, claim: OwnerClaim) -> bool:
        """Return whether this is an empty cold-tier bucket that the installation in `claim` has never used."""
        is_empty = self.exists and self.claim is None and not self.has_history
        return self.name == LAKE and is_empty and str(self) not in claim.locations


def store_label(name: str, location: str) -> str:
    """Return a label for a bucket or MongoDB database, such as "the hot MongoDB localhost:27017/app"."""
    return f"the {name} {location}"


class RefusalKind(StrEnum):
    """The possible reasons why a PostgreSQL database is not allowed to write to the buckets or to MongoDB."""

    COPY = "copy"
    STANDBY = "standby"
    REPLACED = "replaced"
    STRANGER = "stranger"
    ENDED = "ended"
    WRONG_LAKE = "wrong lake"


@dataclass(frozen=True, slots=True)
class OwnerRefusal:
    """The reason why a PostgreSQL database may not write to the buckets or to MongoDB, with advice for the operator.

    A hint never suggests a command that changes anything.
    """

    kind: RefusalKind
    cause: str
    hint: str

    def error(self, operation: str) -> errors.NotOwner:
        """Return a `NotOwner` error that explains why the named operation was refused."""
        return errors.NotOwner(operation, "refused", self.cause, self.hint)


def find_own_claim(ledger: LedgerFacts, stores: Sequence[StoreFacts]) -> OwnerClaim | None:
    """Return this database's ownership record, preferring a newer one that it has only written to a bucket or
    MongoDB.
    """
    own_claim = ledger.claim
    database = ledger.database
    for claim in sorted((store.claim for store in stores if store.claim), key=lambda claim: claim.epoch):
        if ledger.claim:
            # A take-over writes a store before the ledger, and may have been killed in between. The server's start time
            # shows that this database made the claim, and not one that it was restored over.
            is_newer = claim.installation_id == ledger.claim.installation_id and claim.epoch > ledger.claim.epoch
            is_own = is_newer and not claim.is_ended and database.is_running_as(claim.database)
        else:
            # A database that was restored to before its claim gets it back. A new one under the old name does not.
            is_restored = ledger.is_used or claim.names_lineage_of(database)
            is_own = not claim.is_ended and is_restored and database.continues_owner(claim.database)
        if is_own:
            own_claim = claim
    return own_claim


def list_claims(ledger: LedgerFacts, stores: Sequence[StoreFacts]) -> list[OwnerClaim]:
    """List the ownership records found in PostgreSQL, the buckets and MongoDB, with PostgreSQL's record first."""
    claims = [ledger.claim, *(store.claim for store in stores)]
    return [claim for claim in claims if claim]


def find_refusal(
    ledger: LedgerFacts, own_claim: OwnerClaim | None, stores: Sequence[StoreFacts]
) -> OwnerRefusal | None:
    """Return why this PostgreSQL database may not write to the given buckets and MongoDB databases, or None if it may.

    `own_claim` is the database's ownership record, from `find_own_claim`.
    """
    if own_claim and not ledger.database.continues_owner(own_claim.database):
        return _refuse_copy(ledger, own_claim.database)
    for store in stores:
        if refusal := _refuse_store(ledger, own_claim, store):
            return refusal
    if own_claim is None and (ledger.was_copied or (ledger.is_used and ledger.database.is_side_copy)):
        return _refuse_copy(ledger, None)
    return None


def find_recovered_claim(ledger: LedgerFacts, stores: Sequence[StoreFacts]) -> OwnerClaim | None:
    """Return the original database's newest ownership record, if `recover` or `rebuild` restored this database from it.

    A recovery entitles the database to take over only once. Its ID is then recorded as used, so a later snapshot of the
    recovered server is treated as a copy.
    """
    database = ledger.database
    claims = list_claims(ledger, stores)
    source = ledger.claim or next((claim for claim in claims if claim.names_lineage_of(database)), None)
    if source is None or database.is_side_copy or ledger.is_standby or not source.names_lineage_of(database):
        return None
    history = [claim for claim in claims if claim.installation_id == source.installation_id]
    if database.recovery_id in ("", *(claim.database.recovery_id for claim in history)):
        return None
    return max(history, key=lambda claim: claim.epoch)


def has_foreign_owner(store: StoreFacts, installation_id: str) -> bool:
    """Return whether a bucket or MongoDB database belongs to another Tiering installation that is still installed."""
    return store.claim is not None and not store.claim.is_ended and store.claim.installation_id != installation_id


def require_own_mirror(mirror: StoreFacts, installation_id: str) -> None:
    """Raise NotOwner if a bucket of another region belongs to another installation."""
    if has_foreign_owner(mirror, installation_id):
        hint = "Correct the bucket name in that region's settings file."
        raise errors.NotOwner("mirror to", mirror.location, _refuse_stranger(mirror).cause, hint)


def _refuse_store(ledger: LedgerFacts, own_claim: OwnerClaim | None, store: StoreFacts) -> OwnerRefusal | None:
    claim = store.claim
    if claim is None:
        if own_claim and ledger.needs_lake and store.is_new_lake_of(own_claim):
            return _refuse_wrong_lake(store, own_claim)
        # Data without a claim is accepted only if this ledger can have written it.
        is_known = str(store) in own_claim.locations if own_claim else ledger.is_used
        return _refuse_stranger(store) if store.has_history and not is_known else None

    if own_claim is None or claim.installation_id != own_claim.installation_id:
        if claim.is_ended:
            return _refuse_ended(store, claim) if store.has_history else None
        is_copy = own_claim is None and (ledger.was_copied or claim.names_lineage_of(ledger.database))
        if is_copy:
            return _refuse_copy(ledger, claim.database)
        is_new_in_place = own_claim is None and ledger.database.has_address_of(claim.database)
        return _refuse_new_in_place(store) if is_new_in_place else _refuse_stranger(store)

    if claim.token == own_claim.token:
        return None
    # The same epoch with another token means two concurrent take-overs, of which the other reached this store.
    if claim.epoch >= own_claim.epoch:
        return _refuse_replaced(store, claim)
    # An older claim: the store was restored, or was unreachable during the take-over, or was never part of it.
    return None if str(store) in own_claim.locations else _refuse_stranger(store)


def _refuse_copy(ledger: LedgerFacts, owner: DatabaseIdentity | None) -> OwnerRefusal:
    database = ledger.database
    original = f"the database {owner}" if owner else "the database in which Tiering was installed"
    if ledger.is_standby:
        cause = f"the database {database} is a standby of {original}, which owns the stores"
        return OwnerRefusal(RefusalKind.STANDBY, cause, "Point TIERING_WARM_PG_URL at the primary.")
    hint = (
        f"A copied database may only read until you give it its own buckets and other stores ({GUIDE}). If the "
        f"copy replaces the original, {_TAKE_OVER_HINT}."
    )
    if database.is_side_copy:
        copy_kind = "a side copy"
    elif owner and database.has_lineage_of(owner):
        copy_kind = "a snapshot, a restore or a promoted standby"
        hint += (
            " If this is the same server under a second address, run Tiering once with the first address. It then "
            "accepts both addresses."
        )
    else:
        copy_kind = "a copy"
    return OwnerRefusal(
        RefusalKind.COPY, f"the database {database} is {copy_kind} of {original}, which owns the stores", hint
    )


def _refuse_stranger(store: StoreFacts) -> OwnerRefusal:
    if store.claim:
        cause = f"{store} belongs to the database {store.claim.database} (installation {store.claim.installation_id})"
    else:
        cause = f"{store} contains the data of another installation of Tiering"
    hint = f"Set {SETTINGS[store.name]} to a location that only this database uses, or correct the PostgreSQL URLs."
    return OwnerRefusal(RefusalKind.STRANGER, cause, f"{hint} If that database is lost, see {RESTORE_RUNBOOK}.")


def _refuse_new_in_place(store: StoreFacts) -> OwnerRefusal:
    cause = f"{_refuse_stranger(store).cause}, and a new database answers at that address"
    hint = (
        f"If the data was lost, recover it from backup: see {RESTORE_RUNBOOK}. Stop this server before you "
        f"restore a data directory. A second installation needs its own {SETTINGS[store.name]} ({GUIDE})."
    )
    return OwnerRefusal(RefusalKind.STRANGER, cause, hint)


def _refuse_wrong_lake(store: StoreFacts, own_claim: OwnerClaim) -> OwnerRefusal:
    lakes = [entry for entry in own_claim.locations.items() if entry[0].startswith(store_label(LAKE, ""))]
    label, directory = lakes[-1]
    cause = f"{store} is empty, and the cold rows are in {label}, which was used from the folder {directory}"
    hint = f"Run the command in that folder, or correct TIERING_S3_URL, {SETTINGS[LAKE]}."
    return OwnerRefusal(RefusalKind.WRONG_LAKE, cause, f"{hint} If the lake has moved or is lost, see {GUIDE}.")


def _refuse_replaced(store: StoreFacts, claim: OwnerClaim) -> OwnerRefusal:
    if claim.is_ended:
        cause = f"this database is a copy from before {claim.claimed_by} uninstalled Tiering at {claim.claimed_at}"
        return OwnerRefusal(RefusalKind.ENDED, cause, f"To continue that installation, {_TAKE_OVER_HINT}.")
    cause = f"{store} was taken over for the database {claim.database} by {claim.claimed_by} at {claim.claimed_at}"
    hint = (
        "Point the PostgreSQL URLs at that database. If the configured database replaces that database, "
        f"{_TAKE_OVER_HINT}."
    )
    return OwnerRefusal(RefusalKind.REPLACED, cause, hint)


def _refuse_ended(store: StoreFacts, claim: OwnerClaim) -> OwnerRefusal:
    cause = f"{store} has outdated rows of an installation that {claim.claimed_by} uninstalled at {claim.claimed_at}"
    hint = (
        f"Set {SETTINGS[store.name]} to a new bucket. If you will never restore a backup from before that time, you "
        "can empty this bucket instead."
    )
    if store.name == LAKE and is_directory(store.location):
        hint = (
            "Set TIERING_LAKE to a new directory. If you will never restore a backup from before that time, you can "
            f"delete the directory {store.location} instead."
        )
    return OwnerRefusal(RefusalKind.ENDED, cause, hint)
