"""Which databases count as the owner of a claim, and which stores they may write to."""

from dataclasses import replace

import pytest

from tiering import errors
from tiering.stores.owner import plan
from tiering.stores.owner.ledger import canonical_address
from tiering.stores.owner.plan import LAKE, DatabaseIdentity, LedgerFacts, OwnerClaim, RefusalKind, StoreFacts

OWNER = DatabaseIdentity("app", 16384, "7001", ("db:5432",), "100.5")
CLAIM = OwnerClaim("id", 2, "token", OWNER, {plan.store_label(LAKE, "s3/lake"): "/srv"})
RESTARTED = {"started_at": "200.5"}
ELSEWHERE = {"addresses": ("other:5432",)}


def refusal_kind(database=OWNER, stored=CLAIM, own=CLAIM, location="s3/lake"):
    ledger = LedgerFacts(database, own, True, False)
    stores = [StoreFacts(LAKE, location, stored)]
    refusal = plan.find_refusal(ledger, plan.find_own_claim(ledger, stores), stores)
    return refusal and refusal.kind


@pytest.mark.parametrize(
    ("changes", "is_owner"),
    [
        pytest.param(RESTARTED, True, id="restart or promotion"),
        pytest.param(ELSEWHERE, True, id="second address"),
        pytest.param({"oid": 2}, True, id="restore under the same name"),
        pytest.param({"system_id": ""} | RESTARTED, True, id="role that cannot identify the cluster"),
        pytest.param({"system_id": "", "oid": 2} | RESTARTED, False, id="the same role on a dump"),
        pytest.param({"system_id": "7002"} | RESTARTED, False, id="dump or pg_upgrade at the same address"),
        pytest.param({"name": "staging", "oid": 2}, False, id="template"),
        pytest.param({"name": "app_old"}, False, id="renamed"),
        pytest.param(RESTARTED | ELSEWHERE, False, id="snapshot"),
        pytest.param({"is_side_copy": True} | RESTARTED, False, id="side copy at the same address"),
    ],
)
def test_a_database_is_told_from_its_copies(changes, is_owner):
    assert refusal_kind(replace(OWNER, **changes)) == (None if is_owner else RefusalKind.COPY)


def test_a_second_address_stays_known_after_a_restart():
    second = replace(OWNER, **ELSEWHERE)
    assert refusal_kind(replace(second, **RESTARTED), own=CLAIM.with_current_identity(second, {})) is None


def test_many_passing_addresses_do_not_displace_the_first():
    claim = CLAIM
    for port in range(100):
        claim = claim.with_current_identity(replace(OWNER, addresses=(f"tunnel:{port}",)), {})
    addresses = claim.database.addresses
    assert (addresses[0], addresses[-1], len(addresses)) == ("db:5432", "tunnel:99", 33)


def test_a_newer_claim_is_refused_unless_this_running_server_made_it():
    assert refusal_kind(stored=replace(CLAIM, epoch=3, token="new")) is None
    twin = replace(OWNER, **RESTARTED)
    for epoch in (2, 3):
        assert refusal_kind(stored=replace(CLAIM, epoch=epoch, token="new", database=twin)) is RefusalKind.REPLACED


def test_an_older_claim_is_replaced_only_in_a_store_that_was_taken_over():
    older = replace(CLAIM, epoch=1, token="old")
    assert refusal_kind(stored=older) is None
    assert refusal_kind(stored=older, location="s3/production") is RefusalKind.STRANGER


def test_a_recovery_permits_one_take_over_of_its_own_database():
    def source(database, own=CLAIM):
        return plan.find_recovered_claim(LedgerFacts(database, own, True, False), [StoreFacts(LAKE, "s3/lake", CLAIM)])

    recovered = replace(OWNER, recovery_id="r1", **RESTARTED, **ELSEWHERE)
    assert source(recovered) == source(recovered, own=None) == CLAIM
    assert source(recovered, own=CLAIM.with_current_identity(recovered, {})) is None
    assert source(replace(recovered, name="staging", oid=2)) is None
    assert source(replace(recovered, is_side_copy=True)) is None


def test_spellings_of_one_address_are_equal():
    assert {canonical_address(host, "") for host in ("", "LocalHost", "127.0.0.1", "::1", "/run/pg")} == {
        "localhost:5432"
    }
    assert canonical_address("b,a", "2,1") == canonical_address("a,b", "1,2") == "a:1,b:2"
    assert canonical_address("a,b", "1") == "a:1,b:1"


def test_a_claim_is_read_back_and_a_malformed_one_is_named():
    assert OwnerClaim.from_json(CLAIM.to_json().replace("{", '{"later": 1, ', 1), "key") == CLAIM
    for text in ("", "[]", "{}", CLAIM.to_json().replace('"epoch": 2', '"epoch": "x"')):
        with pytest.raises(errors.CorruptCopy, match="read key"):
            OwnerClaim.from_json(text, "key")
