"""Check, before every write to a bucket or to MongoDB, that it belongs to the configured PostgreSQL database.

Ownership is recorded in a claim, a small record that is kept in PostgreSQL, in each bucket and in MongoDB. The storage
clients run the check themselves, through their `WriteGuard`, so no caller can forget it. The check also creates a new
installation's first claim, and writes the claim wherever it is missing.
"""

from __future__ import annotations

import logging
import math
import secrets
import threading
import time
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache
from pathlib import Path

from tiering import errors
from tiering.model.text import TimeStyle, format_time
from tiering.settings import RecoverySettings, Settings, load_settings
from tiering.stores.fence import WriteFence
from tiering.stores.mongo.opening import open_documents
from tiering.stores.objects.backups import is_same_location, open_backup_location
from tiering.stores.owner import ledger, plan
from tiering.stores.owner.holders import BucketClaims, ClaimHolder, open_claim_holders
from tiering.stores.owner.plan import LAKE, LedgerFacts, OwnerClaim, OwnerRefusal, StoreFacts
from tiering.stores.ports import Bucket
from tiering.stores.postgres.connection import Postgres

log = logging.getLogger(__name__)

WRITE_SECONDS = 10.0
DELETE_SECONDS = 1.0
"""How long a passed ownership check remains valid for writes and for deletions, respectively.

After another database takes over, a running process stops writing within this time.
"""

_ATTEMPTS = 5


@dataclass(frozen=True, slots=True)
class OwnerSurvey:
    """The ownership records (claims) found in PostgreSQL, the buckets and MongoDB, and whether this database may write.

    Attributes:
        claim: The claim that this database holds. A copy of the owner database holds the claim too.
        recovered_from: The claim that this database may replace without confirmation, because `tiering recover` or
            `tiering rebuild` restored the database.
        rival: Set instead of `recovered_from` if the original database is still running. An operator must then decide.
    """

    ledger: LedgerFacts
    stores: tuple[StoreFacts, ...]
    claim: OwnerClaim | None
    refusal: OwnerRefusal | None
    recovered_from: OwnerClaim | None = None
    rival: OwnerClaim | None = None


class Ownership:
    """Reads, checks and writes the records (claims) that say which PostgreSQL database owns the buckets and MongoDB.

    Thread-safe. Creating an instance makes no network call.
    """

    def __init__(self, warm: Postgres, hot: Postgres, holders: Mapping[str, ClaimHolder]) -> None:
        self.warm = warm
        self.hot = hot
        self.holders = holders
        self.accepts_new_lake = False
        """Set when the lake is about to be restored, so that a new, empty bucket is not taken for a wrong setting."""
        self._installation_id = ""

    def survey(self, names: Collection[str], needs: Collection[str] = ()) -> OwnerSurvey:
        """Read who owns the named buckets and MongoDB databases, and decide whether this PostgreSQL database may write.

        Nothing is changed. Only those named in `needs` must be reachable.
        """
        facts = ledger.read_facts(self.warm, self.hot)
        is_recovered = facts.claim and facts.database.recovery_id not in ("", facts.claim.database.recovery_id)
        # A database that has no claim, or has just been recovered, may find its newest claim in any store.
        names_to_read = self.holders if facts.claim is None or is_recovered else names
        stores = tuple(self._read_stores(names_to_read, needs))
        # A ledger that was restored to before its first claim must not get a second installation ID.
        if facts.claim is None:
            related_names = [
                store.name for store in stores if store.claim and store.claim.names_lineage_of(facts.database)
            ]
            names = {*names, *related_names, LAKE}

        claim = plan.find_own_claim(facts, stores)
        # An empty lake at an unknown address is harmless unless the ledger has cold units. Then it means a wrong
        # setting or working directory.
        if claim and not self.accepts_new_lake and any(store.is_new_lake_of(claim) for store in stores):
            facts = replace(facts, needs_lake=ledger.has_cold_units(self.warm))
        named_stores = [store for store in stores if store.name in names]
        refusal = plan.find_refusal(facts, claim, named_stores)

        # A recovered database replaces its original without confirmation, unless the original is still running and uses
        # one of the same stores.
        needs_take_over = refusal or (is_recovered and plan.find_refusal(facts, claim, stores))
        source = plan.find_recovered_claim(facts, stores) if needs_take_over else None
        if source and not (self.shares_a_store(source) and _is_owner_alive(source, facts)):
            # The take-over will claim this installation's stores, so only another installation's can still refuse.
            foreign_stores = [store for store in named_stores if plan.has_foreign_owner(store, source.installation_id)]
            refusal = plan.find_refusal(facts, replace(source, database=facts.database), foreign_stores)
            return OwnerSurvey(facts, stores, claim, refusal, source)
        return OwnerSurvey(facts, stores, claim, refusal, rival=source)

    def require(self, operation: str, names: Collection[str] = (), needs: Collection[str] = ()) -> OwnerSurvey:
        """Refuse an operation unless this database owns the named buckets and MongoDB databases. Claim any unowned
        ones.

        Raises:
            NotOwner: This database is a copy or has been replaced, or the storage belongs to another installation.
            TieringError: This database, or a storage system named in `needs`, cannot be read or written.
        """
        # Each claim is written by compare-and-set. After a lost race or a take-over, the claims are read again.
        for _ in range(_ATTEMPTS):
            survey = self.survey(names, needs)
            if survey.rival and survey.ledger.may_record:
                self._forfeit_recovery(survey.ledger, survey.ledger.claim or survey.rival)
            if survey.refusal:
                raise survey.refusal.error(operation)
            if survey.recovered_from:
                self.replace_claim(survey, survey.recovered_from.installation_id, "a recovery")
            elif self._record_claim(operation, survey, names, needs):
                return survey
        raise errors.CommitConflict(
            operation,
            "the stores",
            "other processes keep changing the record of which database owns the stores",
            "Run the command again.",
        )

    def installation_id(self) -> str:
        """Return the unique ID of this Tiering installation, or an empty string if none has been recorded yet."""
        if not self._installation_id and (claim := ledger.read_facts(self.warm, self.hot).claim):
            self._installation_id = claim.installation_id
        return self._installation_id

    def has_had_lake(self) -> bool:
        """Return whether this database has used any lake since Tiering was installed. No store is read."""
        facts = ledger.read_facts(self.warm, self.hot)
        # The first claim is drawn only after the lake has been read. Without a claim, only units show a lake.
        return not facts.claim.is_ended if facts.claim else ledger.has_cold_units(self.warm)

    def guard(self, name: str, *, needs_bucket: bool = False) -> WriteGuard:
        """Return the ownership check that the client of the named bucket or MongoDB database runs before each write.

        With `needs_bucket`, the check raises NotFound if the bucket does not exist.
        """
        # If both tiers are in one MongoDB database, it has a single claim, under the hot tier's name.
        is_one_mongo = name == plan.WARM_MONGO and name not in self.holders
        check = _StoreCheck(self, plan.HOT_MONGO if is_one_mongo else name, needs_bucket=needs_bucket)
        return WriteGuard(check, self.warm.fence)

    def replace_claim(
        self,
        survey: OwnerSurvey,
        installation_id: str,
        actor: str,
        needs: Collection[str] = (),
        *,
        is_ended: bool = False,
    ) -> bool:
        """Make this database the owner by writing a newer ownership record (claim), which blocks other databases'
        writes.

        Return False if another process wrote its claim first. The write to the first bucket decides such a race. If
        this process is killed after that write, or a system is unreachable, `require` writes the remaining claims
        later.
        """
        claims = plan.list_claims(survey.ledger, survey.stores)
        epoch = 1 + max((claim.epoch for claim in claims), default=0)
        claim = replace(self._new_claim(survey.ledger, installation_id, epoch, actor), is_ended=is_ended)

        # A store without a claim may be an empty server that awaits its restore.
        claimed_stores = [store for store in survey.stores if store.claim or store.name == LAKE]
        own_stores = [store for store in claimed_stores if not plan.has_foreign_owner(store, installation_id)]
        # Competing databases have separate ledgers, so a shared store is written before the ledger.
        if own_stores and not self._write_claim(own_stores[0], claim, needs):
            return False
        if survey.ledger.may_record and not ledger.record_claim(self.warm, claim, survey.ledger.claim):
            return False

        self._installation_id = installation_id
        # A list, so that a conflict in one store does not leave the following ones without the claim.
        outcomes = [self._write_claim(store, claim, needs) for store in own_stores[1:]]
        return all(outcomes)

    def _forfeit_recovery(self, facts: LedgerFacts, claim: OwnerClaim) -> None:
        """Prevent a recovered database from automatically taking ownership of the buckets and MongoDB data.

        This is called when the original database turns out to be still running. Otherwise the recovered database would
        take over as soon as the original is down, even for a restart. The right to take over is revoked by recording
        the recovery's ID as already used.
        """
        original = replace(claim.database, recovery_id=facts.database.recovery_id)
        ledger.record_claim(self.warm, replace(claim, database=original), facts.claim)

    def shares_a_store(self, claim: OwnerClaim) -> bool:
        """Return whether the database in an ownership record uses any bucket or MongoDB database that is configured
        here.

        The addresses must match, so a copy of a bucket does not count.
        """
        return any(plan.store_label(name, holder.location) in claim.locations for name, holder in self.holders.items())

    def _read_stores(self, names: Collection[str], needs: Collection[str]) -> Iterator[StoreFacts]:
        for name, holder in self.holders.items():
            try:
                if name in names:
                    yield holder.read(is_needed=name in needs)
            except errors.TieringError as exc:
                if name in needs:
                    raise
                log.info("owner not checked store=%s cause=%s", name, exc.cause)

    def _record_claim(
        self, operation: str, survey: OwnerSurvey, names: Collection[str], needs: Collection[str]
    ) -> bool:
        """Write the current ownership record (claim) wherever it is missing or outdated.

        This covers PostgreSQL, the cold tier's bucket and the storage systems in `names`. Return False if another
        process changed a claim in the meantime.
        """
        facts = survey.ledger
        claim = survey.claim
        if claim is None:
            if not facts.may_record or all(store.name != LAKE for store in survey.stores):
                # No ID is drawn before the lake has been read: it may have this ledger's ID from before a restore.
                return True
            claim = self._new_claim(facts, str(uuid.uuid4()), 1, "the installation")

        named_stores = [store for store in survey.stores if store.name in (LAKE, *names)]
        own_stores = [store for store in named_stores if plan.find_refusal(facts, claim, [store]) is None]
        for store in own_stores:
            holder = self.holders[store.name]
            # `install` probes a lake and then claims it, unless the store is down or is refused.
            is_unprobed = str(store) not in claim.locations if store.claim else operation != "install"
            if store.name == LAKE and is_unprobed and isinstance(holder, BucketClaims):
                holder.probe(store)

        claim = claim.with_current_identity(
            facts.database, {str(store): str(Path.cwd()) for store in own_stores if store.exists}
        )
        # The ledger is written first, so that of two processes that each drew an installation ID, only one writes its
        # ID to the stores.
        if claim != facts.claim and facts.may_record and not ledger.record_claim(self.warm, claim, facts.claim):
            return False
        self._installation_id = claim.installation_id
        stale_stores = [store for store in own_stores if store.claim is None or store.claim.token != claim.token]
        return claim.is_ended or all(self._write_claim(store, claim, needs) for store in stale_stores)

    def _write_claim(self, store: StoreFacts, claim: OwnerClaim, needs: Collection[str]) -> bool:
        # Some object stores create a missing bucket on the first write, without versioning or Object Lock.
        if not store.exists:
            return True
        try:
            return self.holders[store.name].write(claim, store)
        except errors.TieringError as exc:
            # A bucket that has not been created yet gets its claim from a later check.
            if store.name in needs and not isinstance(exc, errors.NotFound):
                raise
            log.info("owner not recorded store=%s cause=%s", store.name, exc.cause)
            return True

    def _new_claim(self, facts: LedgerFacts, installation_id: str, epoch: int, actor: str) -> OwnerClaim:
        locations = {plan.store_label(name, holder.location): str(Path.cwd()) for name, holder in self.holders.items()}
        now = format_time(datetime.now(UTC), TimeStyle.SECOND)
        return OwnerClaim(installation_id, epoch, secrets.token_hex(16), facts.database, locations, actor, now)


def _is_owner_alive(claim: OwnerClaim, facts: LedgerFacts) -> bool:
    """Return whether a server is still listening at an address of the database that an ownership record names.

    Return False if this database now uses one of those addresses itself.
    """
    addresses = claim.database.addresses
    return set(addresses).isdisjoint(facts.database.addresses) and any(map(ledger.is_listening, addresses))


class WriteGuard:
    """A thread-safe callable that checks, before a write to a bucket or MongoDB, that this database owns it.

    A successful check is reused for a few seconds.
    """

    def __init__(self, check: Callable[[], object], fence: WriteFence | None = None) -> None:
        self._check = check
        self._fence = fence or WriteFence()
        self._passed_at = -math.inf
        self._lock = threading.Lock()

    def __call__(self, is_deletion: bool) -> None:
        """Raise NotOwner if this database is not the owner, or StoreUnavailable if a running operation has lost a
        lock.
        """
        with self._lock:
            if time.monotonic() - self._passed_at > (DELETE_SECONDS if is_deletion else WRITE_SECONDS):
                self._check()
                self._passed_at = time.monotonic()
        self._fence.admit_write()


class _StoreCheck:
    """Checks that the configured PostgreSQL database owns one bucket or MongoDB database.

    Heartbeats, backups and replication must continue while PostgreSQL is down. PostgreSQL is therefore only asked if
    the ownership record has changed since the last check. If PostgreSQL does not answer, its configured address must
    match the address in the record.
    """

    def __init__(self, ownership: Ownership, name: str, *, needs_bucket: bool = False) -> None:
        self._ownership = ownership
        self._name = name
        self._needs_bucket = needs_bucket
        self._passed_token: str | None = None

    def __call__(self) -> OwnerClaim | None:
        """Return the current ownership record. Raise NotOwner if another PostgreSQL database is the owner."""
        ownership = self._ownership
        name = self._name
        # The store is not configured, so the write will fail with an error of its own.
        if name not in ownership.holders:
            return None
        store = ownership.holders[name].read(is_needed=True)
        claim = store.claim
        is_missing = self._needs_bucket and not store.exists
        if _claim_token(claim) == self._passed_token and not is_missing:
            return claim
        try:
            claim = ownership.require(f"write to the {name}", [name], [name]).claim
        except errors.NotOwner:
            raise
        except errors.TieringError:
            # The token is not remembered in this case, so the next check tries the database again.
            if claim and not ledger.url_matches_database(ownership.warm, claim.database):
                raise
        else:
            self._passed_token = _claim_token(claim)
        # Some object stores would create the bucket, without a claim, versioning or Object Lock.
        if is_missing:
            hint = f"Correct {plan.SETTINGS[store.name]}, or run `tiering install` to create a new bucket."
            error = errors.NotFound("write to", str(store), "there is no such bucket", hint)
            raise error.with_summary("The S3 bucket does not exist.")
        return claim


def _claim_token(claim: OwnerClaim | None) -> str:
    return claim.token if claim else ""


@contextmanager
def open_ownership(settings: Settings) -> Iterator[Ownership]:
    """Yield an object for checking which database owns the buckets, without migrating Tiering's metadata tables.

    The tables may be of any version. Tiering's other storage clients are not opened.
    """
    with ExitStack() as exit_stack:
        ownership = _create_ownership(settings, exit_stack)
        with closing(ownership.warm), closing(ownership.hot):
            yield ownership


def _create_ownership(settings: Settings, exit_stack: ExitStack) -> Ownership:
    """Create an `Ownership` that opens MongoDB only when it is used. `exit_stack` closes those connections."""
    warm = Postgres(settings.warm_pg_url, "warm PostgreSQL")
    hot = Postgres(settings.hot_pg_url, "hot PostgreSQL")
    return Ownership(warm, hot, open_claim_holders(settings, lambda: open_documents(settings, exit_stack)))


def standalone_guard(settings: Settings, name: str, mirror: Bucket | None = None) -> WriteGuard:
    """Return the ownership check for a bucket that is opened by itself. The check keeps no connection open.

    If `mirror` is given, the check also makes sure that this replica bucket does not belong to another installation.
    """
    exit_stack = ExitStack()
    ownership = _create_ownership(settings, exit_stack)
    ownership.accepts_new_lake = mirror is None
    check_store = _StoreCheck(ownership, name)

    def check() -> None:
        with exit_stack, closing(ownership.warm), closing(ownership.hot):
            claim = check_store()
        if mirror and claim:
            plan.require_own_mirror(BucketClaims(name, mirror).read(is_needed=True), claim.installation_id)

    return WriteGuard(check)


def recovery_kit_guard(kit: RecoverySettings) -> WriteGuard:
    """Return the ownership check for writes to the backup location during restores and disaster recovery tests.

    These may run with only the backup key and location (the recovery kit). The check therefore only refuses a write if
    full settings exist for the same location, and the database in those settings is not the owner.
    """

    @cache
    def open_guard() -> WriteGuard | None:
        settings = load_settings()
        is_same = settings.backup_key and is_same_location(open_backup_location(settings), open_backup_location(kit))
        return standalone_guard(settings, plan.VAULT) if is_same else None

    def check() -> None:
        try:
            if guard := open_guard():
                # Each check counts as a deletion, so that the inner guard's cached result is at most a second old.
                guard(True)
        except errors.NotOwner:
            raise
        except errors.TieringError as exc:
            log.info("owner not checked store=%s cause=%s", plan.VAULT, exc.cause)

    return WriteGuard(check)
