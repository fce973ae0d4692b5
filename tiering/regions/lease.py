"""The lease that decides which region is the primary.

The lease is stored in the witness, an S3 bucket outside the regions that compete for it. Each term of a region as the
primary has a number, the epoch, and goes through these states:

- Taken. The epoch is the fencing token: a region with a lower epoch must not write.
- Renewed, every few seconds, by `tiering guard` in that region (`guard.py`).
- Revoked, by the region that takes over. The lease can then no longer be renewed.
- Over. The lease is revoked, and either its holder has confirmed that writes are blocked or the TTL has passed. Only
  then can the next epoch start.

While the witness is unreachable, the primary may continue as long as the bucket of every other region accepts its
renewals. A region that takes over therefore revokes the epoch in the witness *and* in its own bucket, and waits for
both.

The lease only records the decision. `stores/fence.py` stops the writes.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta

from tiering.errors import (
    AlreadyExists,
    BadArgument,
    LeaseHeld,
    NotFound,
    StoreUnavailable,
    TieringError,
    Unsupported,
    VerificationError,
)
from tiering.model.text import format_time
from tiering.stores.epochs import BEAT, CLOSED, HELD, EpochLog, RecordStore

TTL = timedelta(seconds=45)
SUBJECT = "region"
_FENCED = "fenced"
_CANNOT_FENCE = "cannot-fence"
_HOLDER = "holder"
_PROBE = "probe/conditional-write"
_HINT = "To see which region is the primary, run `tiering regions`."


@dataclass(frozen=True, slots=True)
class Tenure:
    """One region's term as the primary region, from taking the lease until the next region takes it.

    Attributes:
        epoch: The sequence number of the term. A region whose epoch is not the newest must not write.
        token: A random identifier, which is unique even among the terms of one region.
        is_revoked: Whether the lease was revoked, so that it can no longer be renewed.
        is_over: Whether the term has ended, so that the next region may take the lease.
        silent_for: The time since the lease was last renewed, by the clock of the S3 server that stores it.
    """

    epoch: int
    region: str
    since: datetime
    token: str
    is_revoked: bool
    is_over: bool
    silent_for: timedelta


@dataclass(frozen=True)
class RegionLease:
    """The lease that decides which region is the primary. Only the region that holds it may accept writes.

    Attributes:
        witness: The bucket that stores the lease.
        buckets: For each region that can become the primary, one of its own buckets. The lease is renewed in these
            buckets while the witness is unreachable.
        ttl: How long a revoked lease stays valid after its last renewal. `tiering guard` blocks writes sooner than
            that.
    """

    witness: RecordStore
    buckets: Mapping[str, RecordStore]
    ttl: timedelta = TTL

    def current_tenure(self, region: str = "") -> Tenure | None:
        """Return the latest term of the lease, with the region that holds it; None if it was never taken.

        Args:
            region: The region that wants to take over. Renewals that were written to its bucket count too.

        Raises:
            NotFound: The record that names the lease's holder was deleted.
        """
        epochs = _epoch_log(self.witness)
        epoch, objects = epochs.newest_epoch()
        if not objects:
            return None
        state = epochs.read_state(epoch)
        record = epochs.read(epoch, HELD)
        silent_for = state.time_since_renewal() or timedelta(0)
        is_revoked = CLOSED in state.objects

        # A primary that is cut off from the witness renews in the other regions' buckets.
        if region and (in_region := self._region_epochs(region).read_state(epoch).time_since_renewal()) is not None:
            silent_for = min(silent_for, in_region)
        is_over = is_revoked and (_FENCED in state.objects or silent_for >= self.ttl)
        since = datetime.fromisoformat(str(record["since"]))
        return Tenure(epoch, str(record["owner"]), since, str(record["token"]), is_revoked, is_over, silent_for)

    def primary(self) -> str | None:
        """Return the region that may write; empty while the lease is revoked, None if it was never taken."""
        epochs = _epoch_log(self.witness)
        epoch, objects = epochs.newest_epoch()
        if not objects:
            return None
        return "" if CLOSED in objects else str(epochs.read(epoch, HELD)["owner"])

    def take(self, region: str, now: datetime, epoch: int = 0) -> Tenure:
        """Make `region` the holder of the lease, with the term number `epoch` or by default the next number.

        The call is idempotent, also across processes.

        Raises:
            LeaseHeld: Another region holds the lease, or may still act as if it did.
            VerificationError: The witness bucket has lost its records, so there could be two primaries.
        """
        own_epochs = self._region_epochs(region)
        tenure = self.current_tenure()
        token = secrets.token_hex(8)
        if tenure and tenure.region == region and not tenure.is_revoked:
            self.renew(tenure)
            return tenure

        # The primary publishes its epoch to this region's bucket, so a higher epoch there exposes a witness that was
        # emptied or restored.
        if (known_epoch := own_epochs.newest_epoch()[0]) > (tenure.epoch if tenure else 0):
            hint = (
                "The witness is a bucket that records which region is the primary. To restore its records, run "
                "`tiering guard` in the primary region."
            )
            raise VerificationError(
                "take",
                SUBJECT,
                f"the witness has no record of epoch {known_epoch}, the latest change of primary that this region "
                "knows",
                hint,
            )
        if tenure:
            if tenure.is_revoked:
                # Close the epoch before reading it again, so that no renewal in this bucket can succeed after the read.
                own_epochs.close(tenure.epoch, token)
                tenure = self.current_tenure(region) or tenure
            if not tenure.is_over:
                cause = f"{tenure.region} has been the primary since {format_time(tenure.since)}, epoch {tenure.epoch}"
                if tenure.is_revoked:
                    cause += f", expiring in {(self.ttl - tenure.silent_for).total_seconds():.0f} s"
                raise own_epochs.lease_held_error(cause)

        epoch = _epoch_log(self.witness).acquire_epoch(epoch or (tenure.epoch if tenure else 0) + 1, region, now, token)
        return Tenure(epoch, region, now, token, is_revoked=False, is_over=False, silent_for=timedelta(0))

    def hand_back(self, aborted_epoch: int, region: str, now: datetime) -> Tenure:
        """Return the lease to a region after an aborted failover.

        The region gets the epoch after `aborted_epoch`, so the aborted failover can no longer take the lease.

        It does not wait for a TTL, so the caller must ensure that no other region accepts writes. Idempotent.

        Raises:
            LeaseHeld: another failover has taken or revoked the lease.
        """
        epochs = _epoch_log(self.witness)
        token = secrets.token_hex(8)
        tenure = self.current_tenure()
        if tenure is None or tenure.epoch <= aborted_epoch:
            for name, records in self.buckets.items():
                if tenure and name != tenure.region:
                    with suppress(TieringError):  # a guard that is cut off from the witness renews here
                        _epoch_log(records).close(tenure.epoch, token)
            with suppress(LeaseHeld):  # checked below: a concurrent abort may have done the same
                epochs.acquire_epoch(aborted_epoch + 1, region, now, token)
            tenure = self.current_tenure()
        if tenure is None or (tenure.epoch, tenure.region, tenure.is_revoked) != (aborted_epoch + 1, region, False):
            raise epochs.lease_held_error("another failover has started")
        return tenure

    def require_exclusive(self) -> None:
        """Check that the witness bucket enforces conditional writes. Some servers ignore If-None-Match.

        Raises:
            Unsupported: The bucket overwrites existing objects, so two regions could take the lease at once.
            TieringError: The bucket is unreachable or not writable.
        """
        cause = "the witness bucket ignores conditional writes (If-None-Match), so two regions could become the primary"
        try:
            # The contents differ, because `put` accepts a repeated write of the same bytes.
            for _ in range(2):
                self.witness.put(_PROBE, secrets.token_hex(8).encode())
        except AlreadyExists:
            return
        except Unsupported as exc:
            cause = (
                "the witness bucket, which records the primary region, does not implement conditional writes "
                f"({exc.cause})"
            )
        raise Unsupported(
            "use", "the witness", cause, "Move the witness bucket to an object store that enforces conditional writes."
        )

    def require_writable(self, region: str) -> None:
        """Check that a region could take the lease: its own bucket accepts and lists the lease's records."""
        self._region_epochs(region).read_state(0)

    def revoke(self, tenure: Tenure, successor: str) -> None:
        """Revoke the lease, so that it cannot be renewed. Its region blocks writes as soon as it notices.

        Args:
            tenure: The term to end, as returned by `current_tenure`.
            successor: The next primary region, which may be the same region.
        """
        own_epochs = self._region_epochs(successor)
        # The witness first: if it is unreachable, the primary must keep its renewals in the successor's bucket.
        for epochs in (_epoch_log(self.witness), own_epochs):
            epochs.close(tenure.epoch, secrets.token_hex(8))

    def confirm_fenced(self, tenure: Tenure) -> None:
        """Record that the holder of a revoked lease has stopped writing, so the next region need not wait."""
        _epoch_log(self.witness).put_once(tenure.epoch, _FENCED, b"{}", "")

    def record_fencing_obstacle(self, tenure: Tenure, obstacle: str) -> None:
        """Record why the lease holder's guard could not block its region's writes. Empty text clears this."""
        epochs = _epoch_log(self.witness)
        self.witness.discard([epochs.epoch_prefix(tenure.epoch) + _CANNOT_FENCE])
        if obstacle:
            epochs.put_once(tenure.epoch, _CANNOT_FENCE, json.dumps({"cause": obstacle}).encode(), "")

    def read_fencing_obstacle(self) -> str:
        """Return why the lease holder's guard could not block its region's writes; empty if no reason is recorded."""
        epochs = _epoch_log(self.witness)
        epoch, objects = epochs.newest_epoch()
        if _CANNOT_FENCE not in objects or _FENCED in objects:
            return ""
        try:
            return str(epochs.read(epoch, _CANNOT_FENCE)["cause"])
        except NotFound:  # the guard has just removed it
            return ""

    def renew(self, tenure: Tenure) -> bool:
        """Renew the lease. Callers must count the renewal from a time taken before this call.

        Returns:
            True if the witness bucket accepted the renewal, False if the buckets of all other regions did instead.

        Raises:
            LeaseHeld: The lease was revoked.
            TieringError: The witness and at least one other region are unreachable.
        """
        try:
            if _renew_epoch(_epoch_log(self.witness), tenure.epoch):
                return True
            error: TieringError = NotFound(
                "renew",
                SUBJECT,
                f"the witness has no record of epoch {tenure.epoch}, in which this region became the primary",
                f"The witness is a bucket that records each change of primary (epoch). {_HINT}",
            )
        except LeaseHeld:
            raise
        except TieringError as exc:
            error = exc

        self._renew_in_others(tenure, error)
        if isinstance(error, NotFound):
            with suppress(TieringError):  # no other region knows a later epoch, so restore the lost record
                _epoch_log(self.witness).acquire_epoch(tenure.epoch, tenure.region, tenure.since, tenure.token)
        return False

    def publish_epoch(self, tenure: Tenure) -> None:
        """Copy the lease's term to the other regions' buckets.

        This detects a witness that loses its data, and lets a guard start while the witness is unreachable.

        Raises:
            TieringError: A bucket is unreachable. Retry later.
        """
        holder = json.dumps({"owner": tenure.region, "since": tenure.since.isoformat(), "token": tenure.token})
        for epochs in self._other_epochs(tenure.region):
            epochs.put_once(tenure.epoch, HELD, b"{}", "")
            epochs.put_once(tenure.epoch, _HOLDER, holder.encode(), "")

    def published_tenure(self, region: str) -> Tenure | None:
        """Return the term of `region` as the other regions know it, for use while the witness is unreachable.

        A successor closes the term in its own bucket before it takes over, so the term is valid if all have it open.
        Return None if one of them does not.

        Raises:
            TieringError: A bucket is unreachable.
        """
        tenures = []
        for epochs in self._other_epochs(region):
            epoch, objects = epochs.newest_epoch()
            if _HOLDER not in objects or CLOSED in objects:
                return None
            record = epochs.read(epoch, _HOLDER)
            if record["owner"] != region:
                return None
            since = datetime.fromisoformat(str(record["since"]))
            silent_for = epochs.read_state(epoch).time_since_renewal() or timedelta(0)
            tenures.append(Tenure(epoch, region, since, str(record["token"]), False, False, silent_for))
        return max(tenures, key=lambda tenure: tenure.silent_for, default=None)

    def is_replaced(self, region: str) -> bool:
        """Return whether the other regions' buckets show that `region` is not the primary, without the witness.

        Raises:
            TieringError: A bucket is unreachable.
        """
        for epochs in self._other_epochs(region):
            epoch, objects = epochs.newest_epoch()
            if CLOSED in objects or (_HOLDER in objects and epochs.read(epoch, _HOLDER)["owner"] != region):
                return True
        return False

    def _other_epochs(self, region: str) -> list[EpochLog]:
        return [_epoch_log(records) for name, records in self.buckets.items() if name != region]

    def _renew_in_others(self, tenure: Tenure, error: TieringError) -> None:
        other_buckets = {name: records for name, records in self.buckets.items() if name != tenure.region}
        if not other_buckets:
            raise error

        def renew(records: RecordStore) -> TieringError | None:
            try:
                _renew_epoch(_epoch_log(records), tenure.epoch)
            except TieringError as exc:
                return exc
            return None

        with ThreadPoolExecutor(len(other_buckets), "region-lease") as pool:
            failures = dict(zip(other_buckets, pool.map(renew, other_buckets.values()), strict=True))

        # A majority is not enough: a successor revokes the epoch only in the witness and in its own bucket.
        for name, failure in failures.items():
            if isinstance(failure, LeaseHeld):
                raise failure
            if failure:
                cause = (
                    f"the witness is unreachable ({error.cause}), and the region {name} is unreachable too "
                    f"({failure.cause})"
                )
                raise StoreUnavailable(
                    "renew",
                    SUBJECT,
                    cause,
                    "The witness is a bucket that records which region is the primary. Check the network between "
                    "the regions.",
                ) from failure

    def _region_epochs(self, region: str) -> EpochLog:
        if region not in self.buckets:
            hint = f"Choose a region that has a database and an object store: {', '.join(self.buckets)}."
            raise BadArgument("find", region, "there is no such region", hint)
        return _epoch_log(self.buckets[region])


def _renew_epoch(epochs: EpochLog, epoch: int) -> bool:
    """Write a lease renewal to one bucket, then raise LeaseHeld if the term `epoch` was revoked or replaced.

    Return False if this bucket has no record of that term.
    """
    # A successor closes the epoch and then reads the renewals. With the opposite order here, at least one of the two
    # sees the other's write.
    epochs.write_renewal(epoch, name := secrets.token_hex(8))
    newest, objects = epochs.newest_epoch()
    if newest > epoch or CLOSED in objects:
        raise epochs.lease_held_error(f"epoch {epoch} is over, so this region is no longer the primary")
    if renewed_at := objects.get(BEAT + name):
        beats = {key.removeprefix(BEAT): at for key, at in objects.items() if key.startswith(BEAT)}
        epochs.delete_renewals(epoch, [key for key, at in beats.items() if at < renewed_at])
    return HELD in objects


def _epoch_log(records: RecordStore) -> EpochLog:
    return EpochLog(records, SUBJECT, _HINT)
