"""Which existing collections are refused, and that the others give their twin's answers."""

from datetime import timedelta
from urllib.parse import urlsplit

import pytest
import yaml
from bson import ObjectId
from gridfs import GridFS
from pydantic import SecretStr

from tests.support.servers.sharded_mongo import sharded_cluster
from tests.support.setups.installation import NOW, days_ago
from tests.support.setups.leads import TIMES, LeadsApplication
from tiering.access import open_sync_access

pytestmark = pytest.mark.usefixtures("shared_connections")
slow = pytest.mark.slow


@pytest.fixture
def site(fresh_settings, tmp_path):
    with LeadsApplication.open(fresh_settings, tmp_path) as site:
        yield site


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"capped": True, "size": 100_000}, "a capped collection"),
        pytest.param({"timeseries": {"timeField": "at"}}, "a time series collection", marks=slow),
        pytest.param({"viewOn": "twin", "pipeline": []}, "a view of twin", marks=slow),
    ],
)
def test_a_collection_that_documents_cannot_leave_is_refused(site, options, text):
    site.database.command("create", "leads", **options)
    try:
        site.database[options.get("viewOn", "leads")].insert_many({"at": at} for at in TIMES)
        site.assert_refused_alike("leads", text)
        assert site.tiering("run", "hot-to-warm", "--at", NOW).code == 1
        site.ok("uninstall")
        assert site.database.leads.count_documents({}) == len(TIMES)
    finally:
        site.database.leads.drop()  # a time series collection would affect the server's backups


@slow
def test_gridfs_is_refused(site):
    files = GridFS(site.database)
    ids = [files.put(b"contract") for _ in range(2)]
    for file_id, at in zip(ids, (days_ago(600), NOW), strict=True):
        site.database.fs.files.update_one({"_id": file_id}, {"$set": {"uploadDate": at}})
    site.set_policy(("collection: leads, time_column: at", "collection: fs.files, time_column: uploadDate"))
    site.assert_refused_alike("fs.files", "GridFS")
    assert not site.inspect()["fs.chunks"]["is_ready"]
    assert site.tiering("run", "hot-to-warm", "--at", NOW).code == 1
    assert files.get(ids[0]).read() == b"contract"


@slow
def test_a_change_stream_needs_an_acknowledgement(site):
    def list_findings():  # the alert about the failed run quotes its error until a run succeeds
        remarks = site.tiering("doctor", "--json").json["remarks"]
        return str([remark for remark in remarks if remark["topic"] != "JobFailed"])

    site.fill()
    with site.database.leads.watch():
        site.assert_refused_alike("leads", "the change streams on leads")
    with site.database.watch([{"$match": {"ns.coll": "leads"}}], max_await_time_ms=50) as stream:
        site.assert_refused_alike("leads", "the change streams on leads")
        assert (site.tiering("run", "hot-to-warm", "--at", NOW).code, stream.try_next()) == (1, None)
        site.set_policy(("unit:", "acknowledge: [change_streams], unit:"))
        site.ok("install")
        assert "change stream" not in list_findings()
        site.set_policy()  # like the policy of an earlier release
        assert "change stream" in list_findings()
        site.tier()
    assert (len(site.raw("leads")), site.count("leads")) == (10, 30)


@pytest.fixture
def router_url(tmp_path):
    with sharded_cluster(tmp_path) as url:
        yield url


@slow
def test_a_sharded_collection_needs_an_acknowledgement(fresh_settings, tmp_path, router_url):
    settings = fresh_settings.model_copy(update={"hot_mongo_url": router_url, "warm_mongo_url": router_url})
    with LeadsApplication.open(settings, tmp_path) as site:
        site.database.client.admin.command("shardCollection", "crm.leads", key={"at": 1})
        site.fill()
        site.assert_refused_alike("leads", "leads is sharded")
        assert "one shard needs the disk space" in site.tiering("doctor", "--json").out
        site.set_policy(("unit:", "acknowledge: [sharding], unit:"))
        site.tier()
        assert (len(site.raw("leads")), site.count("leads")) == (10, 30)
        site.ok("untier", "leads")
        assert site.raw("leads") == site.raw("twin")


def require_email(site):
    site.database.command("collMod", "leads", validator={"email": {"$type": "string"}}, validationLevel="moderate")


@slow
def test_a_user_who_may_not_bypass_the_validator_returns_what_is_valid(site, fresh_settings):
    site.fill(lambda n, at: {"at": at, "email": "a@example.com" if n else None})
    require_email(site)
    site.database.command("createUser", "mover", pwd="of-a-test", roles=["readWrite"])
    address = urlsplit(site.setting("hot_mongo_url")).netloc.rpartition("@")[2]
    url = SecretStr(f"mongodb://mover:of-a-test@{address}/{site.database.name}?directConnection=true")
    site.configured(fresh_settings.model_copy(update={"hot_mongo_url": url, "warm_mongo_url": url}), site.directory)
    site.ok("install")
    assert "dbAdmin" in site.tiering("run", "hot-to-warm", "--at", NOW).err
    site.set_policy(("unit:", "late: accept, unit:"))
    site.tier()
    assert ("bypassDocumentValidation" in site.tiering("untier", "leads").err, len(site.raw("leads"))) == (True, 20)
    site.database.command("grantRolesToUser", "mover", roles=["dbAdmin"])
    site.ok("untier", "leads")
    site.database.command("dropUser", "mover")
    assert site.raw("leads") == site.raw("twin")


@slow
def test_only_a_ttl_index_that_would_delete_stops_an_untier(site):
    past = NOW.replace(year=2001)
    future = NOW.replace(year=3001)
    ends = {0: [future, past], 10: past, 11: past}
    site.fill(lambda n, at: {"at": at, "kind": "Trial", "due": future, "plan": {"end": ends.get(n, "never")}})
    site.tier()
    leads = site.database.leads
    ttl = {"expireAfterSeconds": 0}
    leads.create_index("unused", **ttl)
    leads.create_index("due", **ttl)
    leads.create_index("plan.end", partialFilterExpression={"kind": "trial"}, **ttl)
    any_case = {"locale": "en", "strength": 2}
    leads.create_index("plan.end", name="trials", partialFilterExpression={"kind": "trial"}, collation=any_case, **ttl)
    refusal = " ".join(site.tiering("untier", "leads").err.split())
    assert all(f"trials would at once delete {count} doc" in refusal for count in (1, 2)), refusal
    assert (len(site.raw("leads")), site.count("leads")) == (10, 30)
    leads.drop_index("trials")
    site.ok("untier", "leads")
    assert site.raw("leads") == site.raw("twin")


@pytest.mark.parametrize(
    ("path", "column", "dated"),
    [
        pytest.param("_id", "_id_time", lambda at: {"_id": ObjectId.from_datetime(at)}, marks=slow),
        pytest.param("meta.created.at", "meta_created_at", lambda at: {"meta": {"created": {"at": at}}}, marks=slow),
        pytest.param("_id.at", "_id_at", lambda at: {"_id": {"shop": 1, "at": at}}, marks=slow),
    ],
)
def test_a_time_can_be_nested_or_in_the_object_id(site, path, column, dated):
    site.fill(lambda n, at: {**dated(at), "n": n, "who": f"person-{n:02}"})
    undated = [{"_id": "array", "meta": [{"created": {"at": TIMES[0]}}]}, {"_id": "text", "meta": "none"}]
    site.both(lambda leads: leads.insert_many(undated))
    site.set_policy(("time_column: at", f"time_column: {path}, fields: {{who: text}}, subject: who"))
    site.tier()
    dated_count = site.count("leads", f"{column} >= '{TIMES[0]}'")
    assert (len(site.raw("leads")), site.count("leads"), dated_count) == (12, 32, 30)
    assert site.count("leads", f"{column} >= '{TIMES[5]}' AND {column} < '{TIMES[25]}'") == 20
    with site.entered(), open_sync_access() as access:
        expected = list(site.database.twin.find({"n": {"$gte": 5, "$lt": 25}}).sort(path))
        assert access.read("leads", TIMES[5], TIMES[25], budget=120) == expected
        assert access.read("leads", TIMES[5], TIMES[25], newest_first=True, limit=7, budget=120) == expected[:-8:-1]
        assert access.read("leads", TIMES[0], NOW, form="arrow", budget=120)[column].to_pylist() == TIMES
        access.delete("leads", TIMES[0], NOW, where={"n": [1, 11, 21]}, budget=120)
    site.database.twin.delete_many({"n": {"$in": [1, 11, 12, 21]}})
    site.ok("erase", "--user", "person-12", "--reason", "asked", "--at", NOW)
    site.ok("fsck", "--deep", "--at", NOW)
    site.ok("untier", "leads")
    assert site.raw("leads") == site.raw("twin")
    source = site.inspect("leads")["leads"]
    assert (source["time_column"], source["is_ready"]) == (path, True)


@slow
def test_object_ids_that_are_counters_are_not_drafted_as_times(site):
    site.fill(lambda n, at: {"_id": ObjectId((n + 1).to_bytes(4) * 3)})
    assert not site.inspect("leads")["leads"]["is_ready"]


@slow
@pytest.mark.parametrize(("days", "late"), [(0, None), (3, "accept")], ids=["imported", "crawled"])
def test_init_allows_old_documents_if_they_keep_arriving(site, days, late):
    site.fill(lambda n, at: {"_id": ObjectId.from_datetime(NOW - timedelta(days=days * n, seconds=n)), "at": at})
    site.ok("init", "leads", "--older-than", "6mo", "--out", "draft.yaml")
    assert yaml.safe_load((site.directory / "draft.yaml").read_text())["datasets"]["leads"].get("late") == late
