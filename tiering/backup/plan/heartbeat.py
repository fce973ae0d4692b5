"""Create and validate heartbeats: records that Tiering writes to every database once a second to test restores.

The heartbeats form a hash chain:

    digest(n) = sha256(digest(n-1) || "chain seq time")

After a restore, the last heartbeat shows how recent the data is. A heartbeat after the recovery target shows that the
restore went too far, and a broken link shows that writes are missing. The newest heartbeat that all databases have is
their common recovery point.

A recovery starts a new chain, so `seq` identifies a heartbeat only together with `chain`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from datetime import datetime
from itertools import pairwise

from tiering.backup.plan.timelines import Interval
from tiering.model.recovery import Beat, ChainVerdict

GENESIS = "0" * 64
FAILOVER_CHAIN_PREFIX = "region-"


def first_beat(chain: str, at: datetime) -> Beat:
    """Return the first heartbeat record of a new hash chain."""
    return Beat(chain, 1, at, _digest(GENESIS, chain, 1, at))


def next_beat(previous: Beat, at: datetime) -> Beat:
    """Return the heartbeat record that follows `previous`. Its time never decreases, even if the clock does."""
    at = max(at, previous.at)
    return Beat(previous.chain, previous.seq + 1, at, _digest(previous.digest, previous.chain, previous.seq + 1, at))


def validate_chain(store: str, beats: Sequence[Beat]) -> ChainVerdict:
    """Check that the heartbeat records read from a database form an unbroken hash chain.

    `beats` is ordered oldest first, and only the chain of the newest heartbeat is checked. The oldest heartbeat is
    trusted, because earlier heartbeats are deleted over time, unless it is the first of its chain.
    """
    if not beats:
        return ChainVerdict(store, None, None, "there is no heartbeat")
    newest = beats[-1].chain
    chain = sorted((beat for beat in beats if beat.chain == newest), key=lambda beat: beat.seq)
    previous = chain[0]
    if previous.seq == 1 and previous.digest != _digest(GENESIS, newest, 1, previous.at):
        return ChainVerdict(store, chain[0], None, "the first heartbeat has a wrong digest")
    for beat in chain[1:]:
        if beat.seq == previous.seq:
            return ChainVerdict(store, chain[0], previous, f"heartbeat {beat.seq} appears twice")
        if beat.seq != previous.seq + 1:
            missing = f"{previous.seq + 1}" if beat.seq == previous.seq + 2 else f"{previous.seq + 1} to {beat.seq - 1}"
            return ChainVerdict(
                store, chain[0], previous, f"heartbeats {missing} are missing, but later heartbeats exist"
            )
        if beat.digest != _digest(previous.digest, newest, beat.seq, beat.at):
            return ChainVerdict(
                store,
                chain[0],
                previous,
                f"the digest of heartbeat {beat.seq} does not follow from the previous heartbeat",
            )
        previous = beat
    return ChainVerdict(store, chain[0], previous)


def common_beat(chains: Mapping[str, Sequence[Beat]]) -> tuple[Beat | None, str]:
    """Return the newest heartbeat that all databases contain, or None and the reason why there is none."""
    if not chains or not all(chains.values()):
        return None, "a store has no heartbeat"
    by_store = {}
    for store, beats in chains.items():
        by_store[store] = {(beat.chain, beat.seq): beat for beat in beats}
    stores = list(by_store)
    shared_keys = set.intersection(*(set(beats) for beats in by_store.values()))
    for key in sorted(shared_keys):
        digests = {store: by_store[store][key].digest for store in stores}
        if len(set(digests.values())) > 1:
            return None, f"heartbeat {key[1]} differs between {' and '.join(stores)}"
    if not shared_keys:
        return None, f"{' and '.join(stores)} share no heartbeat"
    newest = max((by_store[stores[0]][key] for key in shared_keys), key=lambda beat: (beat.at, beat.seq))
    return newest, ""


def find_chain_breaks(beats: Sequence[Beat]) -> list[Interval]:
    """Return the time intervals whose writes a recovery discarded, as shown by breaks in a database's heartbeats."""
    return [(earlier.at, later.at) for earlier, later in pairwise(beats) if earlier.chain != later.chain]


def find_foreign_beat(beats: Sequence[Beat], history: Sequence[Beat]) -> Beat | None:
    """Return the first heartbeat that contradicts `history`, the heartbeats of a later restore, or None.

    Heartbeats are numbered, hash-chained records that Tiering writes every second. A heartbeat contradicts `history` if
    `history` has a different heartbeat with the same number, or was on another hash chain at that time.
    """
    by_number = {(beat.chain, beat.seq): beat for beat in history}
    begins = {beat.chain: beat.at for beat in reversed(history)}
    ends = {beat.chain: beat.at for beat in history}
    for beat in beats:
        if expected := by_number.get((beat.chain, beat.seq)):
            is_foreign = beat != expected
        else:
            is_foreign = any(begins[chain] <= beat.at <= ends[chain] for chain in begins if chain != beat.chain)
        if is_foreign:
            return beat
    return None


def plan_resume(beats_by_store: Mapping[str, Sequence[Beat]]) -> tuple[Beat | None, dict[str, list[Beat]], str]:
    """Decide how to continue writing heartbeats after a pause, given the heartbeats that each database has.

    Returns:
        The newest heartbeat of all databases, the heartbeats that each database lacks, and a reason not to continue, if
        any. Writing must not continue if the databases disagree about a past heartbeat, because that would hide the
        conflict.
    """
    all_beats: dict[tuple[str, int], Beat] = {}
    for store, beats in beats_by_store.items():
        for beat in beats:
            first_seen = all_beats.setdefault((beat.chain, beat.seq), beat)
            if first_seen.digest != beat.digest:
                return None, {}, f"heartbeat {beat.seq} in {store} differs from the same heartbeat in another store"
    if not all_beats:
        return None, {store: [] for store in beats_by_store}, ""

    newest = max(_since_last_failover(list(all_beats.values())), key=lambda beat: (beat.at, beat.seq))
    missing: dict[str, list[Beat]] = {}
    for store, beats in beats_by_store.items():
        last = max((beat.seq for beat in beats if beat.chain == newest.chain), default=0)
        later_beats = [beat for (chain, seq), beat in all_beats.items() if chain == newest.chain and seq > last]
        missing[store] = sorted(later_beats, key=lambda beat: beat.seq)
    return newest, missing, ""


def _since_last_failover(beats: Sequence[Beat]) -> Sequence[Beat]:
    """Leave out the chains that began before the last failover.

    The former primary's service may still extend its chain, because MongoDB's driver follows the new primary.
    """
    failovers = [beat.at for beat in beats if beat.seq == 1 and beat.chain.startswith(FAILOVER_CHAIN_PREFIX)]
    if not failovers:
        return beats
    failed_over_at = max(failovers)
    replaced_chains = {beat.chain for beat in beats if beat.at < failed_over_at}
    return [beat for beat in beats if beat.chain not in replaced_chains]


def _digest(previous: str, chain: str, seq: int, at: datetime) -> str:
    payload = f"{chain} {seq} {at.isoformat(timespec='milliseconds')}"
    return hashlib.sha256(bytes.fromhex(previous) + payload.encode()).hexdigest()
