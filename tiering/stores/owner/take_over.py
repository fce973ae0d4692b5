"""Change which PostgreSQL database owns the buckets and MongoDB data, at an operator's request or in a failover.

This module also ends the ownership when Tiering is uninstalled.
"""

from __future__ import annotations

import uuid
from contextlib import suppress
from dataclasses import dataclass, replace

from tiering import errors
from tiering.stores.ledger.units import append_audit
from tiering.stores.owner import ledger, plan
from tiering.stores.owner.guard import Ownership, OwnerSurvey
from tiering.stores.owner.holders import BucketClaims
from tiering.stores.owner.plan import LAKE, StoreFacts

OPERATION = "take over"


@dataclass(frozen=True, slots=True)
class TakenStore:
    """A bucket or MongoDB database whose ownership `tiering take-over` would transfer.

    Attributes:
        owner: The PostgreSQL database that currently owns it, or empty if none does.
        is_shared: Whether the current owner uses it at this very address. False if it is only a copy of the owner's
            data.
    """

    name: str
    location: str
    owner: str
    is_shared: bool


@dataclass(frozen=True, slots=True)
class TakeOverPlan:
    """What `tiering take-over` would do to make this database the owner of the buckets and MongoDB data.

    Attributes:
        reason: Why the database may not write now. Empty if it is already the owner, and there is nothing to do.
        phrase: The text with which the user confirms the change. It names the database that is replaced.
    """

    installation_id: str
    database: str
    reason: str
    phrase: str
    stores: tuple[TakenStore, ...]


def plan_take_over(ownership: Ownership) -> TakeOverPlan:
    """Return how making this database the owner would affect each bucket and MongoDB database, without changing
    anything.

    The errors are the same as for `take_over`.
    """
    return _plan_from_survey(ownership, ownership.survey(ownership.holders, ownership.holders))


def take_over(ownership: Ownership, actor: str, *, needs_every_store: bool = True) -> TakeOverPlan:
    """Make this database the owner of the configured buckets and MongoDB data, and block the previous owner's writes.

    Repeating the call is safe. If `needs_every_store` is false, an unreachable system gets its new ownership record
    before the next write to it.

    Raises:
        NotOwner: The database is a standby or an unfinished restore, or the data belongs to another installation.
        CommitConflict: Another database took over at the same time.
    """
    needs = list(ownership.holders) if needs_every_store else []
    survey = ownership.survey(ownership.holders, needs)
    # A failover must not fail because of another installation's store, so it leaves that store out.
    if not needs_every_store and (own_claim := survey.claim):
        own_stores = tuple(
            store for store in survey.stores if not plan.has_foreign_owner(store, own_claim.installation_id)
        )
        survey = replace(survey, stores=own_stores)

    take_over_plan = _plan_from_survey(ownership, survey)
    if take_over_plan.reason:
        if not ownership.replace_claim(survey, take_over_plan.installation_id, actor, needs):
            raise _concurrent_take_over_error()
        if survey.ledger.may_record:
            with ownership.warm.transaction("record", "the take-over") as connection:
                append_audit(
                    connection,
                    actor,
                    "take-over",
                    "",
                    None,
                    {"database": take_over_plan.database, "was": take_over_plan.reason},
                )

    # This also finishes an interrupted take-over, for which the plan has nothing left to do.
    ownership.require(OPERATION, [store.name for store in survey.stores], needs)
    return take_over_plan


def take_over_for_rebuild(ownership: Ownership) -> None:
    """Make a database that was rebuilt from a dump the owner of the buckets and MongoDB, before those are restored.

    Repeating the call is safe.

    Raises:
        NotOwner: The previous owner is still running, and uses one of the same buckets or MongoDB databases.
    """
    ownership.accepts_new_lake = True
    survey = ownership.survey(ownership.holders, [plan.VAULT])
    if survey.refusal is None:
        return
    claims = plan.list_claims(survey.ledger, survey.stores)
    if any(map(ownership.shares_a_store, claims)) and not is_owner_gone(ownership, survey):
        hint = (
            "The original PostgreSQL server still answers. Stop that server and run the command again, or rebuild "
            "from a copy of the backups."
        )
        raise errors.NotOwner("rebuild", "refused", survey.refusal.cause, hint)
    if not ownership.replace_claim(survey, _plan_from_survey(ownership, survey).installation_id, "a rebuild"):
        raise _concurrent_take_over_error()


def is_owner_gone(ownership: Ownership, survey: OwnerSurvey) -> bool:
    """Return whether the database that last owned the buckets is gone: dropped from this server, or no longer
    listening.
    """
    claims = plan.list_claims(survey.ledger, survey.stores)
    epoch = max((claim.epoch for claim in claims), default=0)
    this_database = survey.ledger.database
    for owner in {claim.database for claim in claims if claim.epoch == epoch}:
        if set(owner.addresses).isdisjoint(this_database.addresses):
            if any(map(ledger.is_listening, owner.addresses)):
                return False
        elif owner.name != this_database.name and ledger.database_exists(ownership.warm, owner.name):
            return False
    return True


def end_installation(ownership: Ownership, actor: str) -> None:
    """Record in PostgreSQL and in the buckets that Tiering has been uninstalled. Repeating the call is safe.

    Raises:
        NotOwner: This database does not own the cold tier's bucket.
    """
    ownership.require("uninstall", [LAKE], [LAKE])
    survey = ownership.survey([name for name in ownership.holders if name not in (plan.HOT_MONGO, plan.WARM_MONGO)])
    if survey.claim and not ownership.replace_claim(survey, survey.claim.installation_id, actor, [LAKE], is_ended=True):
        raise errors.CommitConflict(
            "uninstall",
            "the stores",
            "another database became the owner of the stores while this command was running",
            "Run the command again.",
        )


def _plan_from_survey(ownership: Ownership, survey: OwnerSurvey) -> TakeOverPlan:
    facts = survey.ledger
    if facts.is_standby:
        raise errors.NotOwner(
            OPERATION, "refused", f"the database {facts.database} is a standby", "Promote the standby first."
        )
    if facts.database.is_side_copy and ledger.has_unfinished_restore(ownership.warm):
        cause = f"the restore into the database {facts.database} did not finish, so it may lack rows"
        raise errors.NotOwner(
            OPERATION, "refused", cause, "Repeat the recovery as described in docs/runbooks/managed-postgresql.md."
        )

    claims = [store.claim for store in survey.stores if store.claim]
    # A database that has never been used joins the installation of the stores.
    newest_claim = next((claim for claim in (facts.claim, *claims) if claim), None)
    if newest_claim:
        installation_id = newest_claim.installation_id
    else:
        installation_id = _read_installation_id(ownership) or str(uuid.uuid4())

    for store in survey.stores:
        if store.claim and plan.has_foreign_owner(store, installation_id):
            cause = (
                f"{store} belongs to installation {store.claim.installation_id}, not to this installation "
                f"({installation_id})"
            )
            hint = f"Two installations cannot be joined. Correct {plan.SETTINGS[store.name]}, or use a new database."
            raise errors.NotOwner(OPERATION, "refused", cause, hint)
    if facts.claim and not facts.may_record:
        hint = "Connect as the role that owns the ledger (the schema `tiering`), to a server that accepts writes."
        raise errors.AccessDenied(OPERATION, "the stores", "this session cannot write to tiering.installation", hint)

    last_claim = max(claims, key=lambda claim: claim.epoch, default=facts.claim)
    phrase = f"replace {last_claim.database if last_claim else 'the original'}"
    stores = tuple(_describe_store(store, facts.claim) for store in survey.stores)
    reason = survey.refusal.cause if survey.refusal else ""
    return TakeOverPlan(installation_id, str(facts.database), reason, phrase, stores)


def _read_installation_id(ownership: Ownership) -> str:
    """Return the installation ID from the newest intact Parquet file, or "", for a bucket without ownership records."""
    from tiering.stores.parquet.description import read_footer  # deferred: it loads Arrow

    lake = ownership.holders[LAKE]
    assert isinstance(lake, BucketClaims)
    with suppress(errors.NotFound, errors.InDeepArchive):
        for stat in sorted(lake.objects.list("lake/"), key=lambda stat: stat.modified_at, reverse=True):
            with suppress(errors.CorruptCopy), lake.objects.open(stat.key) as file:
                description = read_footer(file)[0]  # a compacted file has none
                # A footer has no checksum, but the file's name ends with the start of its hash.
                if description and stat.key.endswith(f"-{lake.objects.digest(stat.key)[:16]}.parquet"):
                    return description.installation_id
    return ""


def _describe_store(store: StoreFacts, own_claim: plan.OwnerClaim | None) -> TakenStore:
    if store.claim is None and own_claim and not own_claim.is_ended and str(store) in own_claim.locations:
        # A files bucket gets its claim only with the first write.
        return TakenStore(store.name, store.location, str(own_claim.database), True)
    if store.claim is None or store.claim.is_ended:
        return TakenStore(store.name, store.location, "", False)
    claim = own_claim if own_claim and own_claim.token == store.claim.token else store.claim
    return TakenStore(store.name, store.location, str(store.claim.database), str(store) in claim.locations)


def _concurrent_take_over_error() -> errors.CommitConflict:
    cause = "another take-over changed the owner of the stores at the same time"
    return errors.CommitConflict(OPERATION, "the stores", cause, "Run the command again.")
