"""The first hour of someone whose data is all in MongoDB."""

import asyncio
from decimal import Decimal
from uuid import UUID

import pytest
import yaml
from bson import Binary, Decimal128, ObjectId

from tests.support.setups.installation import NOW, days_ago
from tests.support.setups.leads import LeadsApplication
from tiering.access import Budgets, open_access

pytestmark = pytest.mark.slow

DAY_SECONDS = 86_400


@pytest.fixture
def site(fresh_settings, tmp_path):
    with LeadsApplication.open(fresh_settings, tmp_path) as opened:
        yield opened


def read_draft(site):
    return yaml.safe_load((site.directory / "draft.yaml").read_text())["datasets"]


def select(site, statement):
    return site.ok("query", statement, "--json").json["rows"]


def make_lead(number, at):
    typed = {"symbol": "A", "user": ObjectId(), "n": number, "rate": number or 0.5, "no": True, "mixed": number or "0"}
    typed |= {"total": Decimal128("0.10"), "wei": Decimal128("1E-18"), "uid": Binary.from_uuid(UUID(int=number))}
    omitted = {"AT": 1, "_raw": 1, "a.b": 1, "名": 1, "tags": [1], "body": "x" * 900, "map": {f"k{number}": 1}}
    return {"at": at, "address": {"city": "Oslo", "": 1}, "none": None, **typed, **omitted}


def test_the_draft_declares_the_fields_of_a_sample(site):
    site.fill(make_lead)
    findings = site.inspect("leads")["leads"]["findings"]
    assert read_draft(site)["leads"].get("fields") == {
        **{"symbol": "text", "user": "text", "n": "long", "rate": "double", "no": "bool", "mixed": "json"},
        **{"total": "decimal", "wei": "json", "uid": "uuid", "address_city": {"path": "address.city", "type": "text"}},
    }
    assert "`subject: user`" in str(findings)
    (site.directory / "draft.yaml").replace(site.directory / "deployments" / "policies.yaml")
    site.ok("install")
    site.move("leads", "warm-to-cold")
    assert len(site.raw("leads")) == 20
    assert select(site, "SELECT address_city, sum(total) = 3 FROM leads GROUP BY 1") == [["Oslo", True]]
    assert "`fields`" in site.tiering("query", "SELECT tags FROM leads").err


def test_a_decimal_field_is_exact_in_every_tier(site):
    totals = [*map(Decimal128, ("0.10", "-1E+20", "0E-30", "1E-10", "NaN", "1E+40")), 7, 0.5, 0.1, "1"]
    site.fill(lambda number, at: {"at": at, "total": totals[number % 10]})
    site.set_policy(("unit:", "fields: {total: decimal}, unit:"))
    site.tier()
    total = "SELECT sum(total)::text FROM leads"
    assert "type cannot hold" in site.tiering("query", total).err
    fits = "(_exact ->> 'total') IS NULL"
    ran = site.ok("query", f"{total} WHERE {fits}", "--json")
    assert Decimal(ran.json["rows"][0][0]) == 3 * (Decimal("7.6") - 10**20)
    for where, count in (("true", 15), ("total = 0.1", 3), ("total IN (7, 0.5)", 6), ("total <= 0", 6)):
        assert site.count("leads", f"{where} AND {fits}") == count
    (site.directory / "more.csv").write_text(f"_id,at,total\nloaded,{NOW.isoformat()},19.99\n")
    site.ok("load", "more.csv", "--dataset", "leads")
    assert site.database.leads.find_one("loaded")["total"] == Decimal128("19.99")

    async def read_totals(ids):
        async with open_access(budgets=Budgets(hot=120.0, warm=120.0, cold=120.0)) as access:
            table = await access.read("leads", days_ago(700), NOW, where={"_id": ids}, form="arrow")
        return table["total"].to_pylist()

    with site.entered():
        assert asyncio.run(read_totals([0, 16])) == [Decimal("0.1"), 7]
        assert asyncio.run(read_totals([0, 13])) == [Decimal("0.1"), Decimal("1E-10")]
    site.ok("fsck", "--deep", "--at", NOW)


def test_a_validator_that_old_documents_fail_is_reported(site):
    site.fill(lambda number, at: {"at": at, "email": "a@example.com"} if number > 2 else {"at": at})
    validator = {"$jsonSchema": {"required": ["email"]}}
    site.database.command("collMod", "leads", validator=validator, validationLevel="moderate")
    warning = "rejects at least 3 of its documents"
    assert warning in str(site.inspect("leads")["leads"]["findings"])
    assert warning in " ".join(site.ok("install").err.split())
    assert warning in site.tiering("doctor", "--json").out
    site.database.leads.update_many({}, {"$set": {"email": ""}})
    assert "validator" not in str(site.inspect("leads")["leads"]["findings"])


def test_a_ttl_index_on_the_time_becomes_the_retention(site):
    future = NOW.replace(year=3000)  # which the server does not delete
    only_trials = {"partialFilterExpression": {"is_trial": True}}
    for name, days, options in (("long", 1095, {}), ("short", 30, {}), ("partial", 1095, only_trials)):
        site.database[name].insert_one({"at": future})
        site.database[name].create_index("at", expireAfterSeconds=days * DAY_SECONDS, **options)
    site.inspect("long", "short", "partial", "--time-column", "at", "--acknowledge", "ttl:at_1")
    overrides = {name: entry.get("overrides") for name, entry in read_draft(site).items()}
    assert overrides == {"long": {"retention": "1095d"}, "partial": None}


def test_init_and_install_say_why_postgresql_is_needed(site):
    site.fill()
    (site.directory / ".env").write_text(f"TIERING_HOT_MONGO_URL='{site.setting('hot_mongo_url')}'\n")
    for ran in (site.ok("init", "leads"), site.tiering("install")):
        assert "holds the ledger" in " ".join(ran.err.split())
        assert "`tiering stack up`" in " ".join(ran.err.split())
