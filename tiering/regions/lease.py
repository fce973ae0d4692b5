"""Which region is the primary: numbered epochs in a witness bucket that lies in no region that could be it.

    taken      the epoch's number is the fencing token: whoever has a lower one writes no more
    renewed    every few seconds by the region's guard (`regions/guard.py`)
    ended      by whoever takes over; from then on it cannot be renewed
    over       ended, and its holder said that it is fenced, or was silent for the lease's life: only now comes the next

While the witness is away, the primary may go on for as long as every other region's own bucket takes its signs of
life. So whoever takes over ends the epoch in the witness *and* in its own bucket, and waits for both. A bucket that
does not answer is a no.

Does not: stop anybody from writing, or promote a store.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta

from tiering.errors import BadArgument, LeaseHeld, NotFound, StoreUnavailable, TieringError, VerificationError
from tiering.stores.epochs import BEAT, CLOSED, HELD, Epochs, Records

LIFE = timedelta(seconds=45)
SUBJECT = "region"
_FENCED = "fenced"
_HINT = "`tiering regions` shows who is the primary."


@dataclass(frozen=True, slots=True)
class Tenure:
    """A region's time as the primary.

    Attributes:
        epoch: counts them, and is the fencing token.
        token: tells this tenure from others, whatever the names.
        is_ended: it cannot be renewed.
        is_over: the next one may begin.
        silent_for: since the last sign of life, by the witness's clock.
    """

    epoch: int
    region: str
    since: datetime
    token: str
    is_ended: bool
    is_over: bool
    silent_for: timedelta


@dataclass(frozen=True)
class RegionLease:
    """The lease of all regions.

    Attributes:
        witness: records in the witness bucket.
        buckets: records in a bucket of each region that could be the primary, by the region's name.
        life: how long an epoch that was ended outlives the last sign of life; guards fence earlier.
    """

    witness: Records
    buckets: Mapping[str, Records]
    life: timedelta = LIFE

    def look(self, region: str = "") -> Tenure | None:
        """Say who is the primary, or was last; None before the first.

        Args:
            region: that might be the next: signs of life in its bucket count as well.

        Raises:
            NotFound: the record of who it is was destroyed.
        """
        epochs = _epochs(self.witness)
        epoch, objects = epochs.newest()
        if not objects:
            return None
        signs, record = epochs.signs(epoch), epochs.read(epoch, HELD)
        silent_for, is_ended = signs.silent_for() or timedelta(0), CLOSED in signs.objects
        if region and (beside := self._bucket(region).signs(epoch).silent_for()) is not None:
            silent_for = min(silent_for, beside)
        is_over = is_ended and (_FENCED in signs.objects or silent_for >= self.life)
        since = datetime.fromisoformat(str(record["since"]))
        return Tenure(epoch, str(record["owner"]), since, str(record["token"]), is_ended, is_over, silent_for)

    def primary(self) -> str | None:
        """Name the region that may write; empty while there is none, None before the first."""
        epochs = _epochs(self.witness)
        epoch, objects = epochs.newest()
        if not objects:
            return None
        return "" if CLOSED in objects else str(epochs.read(epoch, HELD)["owner"])

    def take(self, region: str, now: datetime) -> Tenure:
        """Make a region the primary. Said again, also by somebody else, it changes nothing.

        Raises:
            LeaseHeld: another region is, or may still believe it.
            VerificationError: the witness has lost its records, and could name two.
        """
        own, last, token = self._bucket(region), self.look(), secrets.token_hex(8)
        if last and last.region == region and not last.is_ended:
            self.renew(last)
            return last
        if (known := own.newest()[0]) > (last.epoch if last else 0):
            hint = "Let the guard of the primary run: it writes them again."
            raise VerificationError("take", SUBJECT, f"the witness has no record of epoch {known}", hint)
        if last:
            if last.is_ended:
                own.close(last.epoch, token)  # before looking: from here on it is no place for signs of life
                last = self.look(region) or last
            if not last.is_over:
                until = f" and may be for {(self.life - last.silent_for).total_seconds():.0f} s" * last.is_ended
                cause = f"{last.region} is the primary since {last.since:%Y-%m-%d %H:%M}Z, epoch {last.epoch}{until}"
                raise own.refusal(cause)
        epoch = _epochs(self.witness).enter((last.epoch if last else 0) + 1, region, now, token)
        return Tenure(epoch, region, now, token, is_ended=False, is_over=False, silent_for=timedelta(0))

    def end(self, tenure: Tenure, successor: str) -> None:
        """Let a tenure not be renewed any more; its region fences itself as soon as it sees that.

        Args:
            tenure: as `look` gave it.
            successor: the region that is to be the next. The same one may follow itself.
        """
        own = self._bucket(successor)
        # The witness first: if that is away, nothing may be taken from the one who goes on without it.
        for epochs in (_epochs(self.witness), own):
            epochs.close(tenure.epoch, secrets.token_hex(8))

    def say_fenced(self, tenure: Tenure) -> None:
        """Say as the holder of a tenure that was ended that nothing is written any more: nobody need wait."""
        _epochs(self.witness).put_own(tenure.epoch, _FENCED, b"{}", "")

    def renew(self, tenure: Tenure) -> bool:
        """Give a sign of life as the primary. What counts is the moment before this was called.

        Returns:
            Whether it was the witness that took it; else the other regions did.

        Raises:
            LeaseHeld: the tenure was ended.
            TieringError: nobody can tell: neither the witness nor every other region answers.
        """
        try:
            if _renew(_epochs(self.witness), tenure.epoch):
                return True
            trouble: TieringError = NotFound("renew", SUBJECT, f"the witness has no record of epoch {tenure.epoch}")
        except LeaseHeld:
            raise
        except TieringError as exc:
            trouble = exc
        self._ask_others(tenure, trouble)
        if isinstance(trouble, NotFound):
            with suppress(TieringError):  # of the others none knows a later epoch: what was lost is written again
                _epochs(self.witness).enter(tenure.epoch, tenure.region, tenure.since, tenure.token)
        return False

    def tell_others(self, tenure: Tenure) -> None:
        """Write the epoch's number into the other regions' buckets, so that a witness that forgets it is found out.

        Raises:
            TieringError: one of them does not answer; say it again later.
        """
        for region, records in self.buckets.items():
            if region != tenure.region:
                _epochs(records).put_own(tenure.epoch, HELD, b"{}", "")

    def _ask_others(self, tenure: Tenure, trouble: TieringError) -> None:
        others = {name: records for name, records in self.buckets.items() if name != tenure.region}
        if not others:
            raise trouble

        def ask(records: Records) -> TieringError | None:
            try:
                _renew(_epochs(records), tenure.epoch)
            except TieringError as exc:
                return exc
            return None

        with ThreadPoolExecutor(len(others), "region-lease") as pool:
            answers = dict(zip(others, pool.map(ask, others.values()), strict=True))
        for name, answer in answers.items():
            if isinstance(answer, LeaseHeld):
                raise answer
            if answer:
                cause = f"the witness does not answer ({trouble.cause}), nor does {name} ({answer.cause})"
                raise StoreUnavailable("renew", SUBJECT, cause, "Look at the lines between the regions.") from answer

    def _bucket(self, region: str) -> Epochs:
        if region not in self.buckets:
            hint = f"The policy file has {', '.join(self.buckets)}."
            raise BadArgument("find", region, "no such region", hint)
        return _epochs(self.buckets[region])


def _renew(epochs: Epochs, epoch: int) -> bool:
    """Give a sign of life, then look whether it still counts; False if nobody ever took this epoch here."""
    epochs.beat(epoch, name := secrets.token_hex(8))
    newest, objects = epochs.newest()
    if newest > epoch or CLOSED in objects:
        raise epochs.refusal(f"epoch {epoch} is over")
    if mine := objects.get(BEAT + name):
        beats = {one.removeprefix(BEAT): at for one, at in objects.items() if one.startswith(BEAT)}
        epochs.forget_beats(epoch, [one for one, at in beats.items() if at < mine])
    return HELD in objects


def _epochs(records: Records) -> Epochs:
    return Epochs(records, SUBJECT, _HINT)
