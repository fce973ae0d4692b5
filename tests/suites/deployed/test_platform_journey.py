"""A real worker follows a platform with collections that have no converter, and every result equals a twin's."""

import json
import random
from collections import Counter
from contextlib import closing
from datetime import datetime

import pytest

from tests.suites.deployed.cases import Case
from tests.suites.deployed.project import deployed
from tests.support.seeds import choose_seed
from tests.support.servers.prefect_server import serve
from tests.support.servers.standalone_mongo import standalone_mongo
from tests.support.setups.platform_3 import ALICE, BEGIN, POLICY, FollowedPlatform, random_samples, version_3_samples

pytestmark = pytest.mark.slow

DATABASE = "prefect_platform"


@pytest.fixture(scope="module")
def prefect_client(stack):
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE DATABASE {DATABASE}")
    with serve(stack, DATABASE, PREFECT_SERVER_SERVICES_SCHEDULER_ENABLED="false") as server:
        yield server.client


@pytest.fixture
def platform(fresh_settings, prefect_client, tmp_path_factory):
    with (
        standalone_mongo(tmp_path_factory.mktemp("platform")) as url,
        standalone_mongo(tmp_path_factory.mktemp("spare")) as spare_url,
        deployed(Case(POLICY, ()), fresh_settings.model_copy(update={"platform_url": url}), prefect_client) as project,
        closing(FollowedPlatform(project, url, spare_url)) as opened,
    ):
        yield opened


def as_json(document):
    def write(value):
        return value.isoformat().replace("+00:00", "Z") if isinstance(value, datetime) else str(value)

    return json.loads(json.dumps(document, default=write))


def assert_queries_equal_twin(platform, samples):
    """Compare the time, the owner and the contents of each document that has a time and was not deleted."""
    by_id = {(sample.collection, str(sample.document["_id"])): sample for sample in samples if sample.at}
    for name in {name for name, _ in by_id}:
        expected = []
        for document in platform.twin[name].find():
            sample = by_id[name, str(document["_id"])]
            contents = None if sample.is_encrypted else as_json(document)
            expected.append([sample.at, sample.owner and str(sample.owner), contents])
        rows = platform.query(f"SELECT ts, user_id, document FROM {name} WHERE source_deleted_at IS NULL")
        found = [[datetime.fromisoformat(r["ts"]), r["user_id"], json.loads(r["document"] or "null")] for r in rows]
        assert sorted(found, key=lambda row: row[0]) == sorted(expected, key=lambda row: row[0]), name


@pytest.mark.parametrize("generate", [version_3_samples, random_samples])
def test_follow_query_delete_restore_erase_and_restore_again(platform, generate):
    dice = random.Random(choose_seed())
    samples = generate(dice)
    project = platform.site
    history = [sample for sample in samples if sample.at]
    late = history[2::5]
    platform.insert([sample for sample in samples if sample not in late])
    project.run_deployment("adopt/follow")
    project.run_deployment("hot-to-warm/market-data")
    project.run_deployment("warm-to-cold/market-data")
    assert "originals" in project.datasets_in("unit", BEGIN, "tier = 'cold'")
    platform.insert(late)
    project.run_deployment("adopt/follow")
    assert_queries_equal_twin(platform, samples)

    before = platform.now()
    gone = dice.sample(history, len(history) // 3)
    platform.delete(gone, platform.live)
    project.complete(run := project.submit("adopt/follow"))
    counts = ", ".join(f"{name} {count}" for name, count in sorted(Counter(s.collection for s in gone).items()))
    assert sorted(project.state(run)["message"].partition("kept here: ")[2].split(", ")) == counts.split(", ")
    platform.assert_restores_twin("--at", before)

    done = platform.erase(ALICE)
    assert done.code == 0, done.json["text"]
    platform.delete([sample for sample in samples if sample.owner == ALICE], platform.twin)
    project.run_deployment("adopt/follow")
    platform.assert_restores_twin("--at", before)
    platform.delete([sample for sample in gone if sample.owner != ALICE], platform.twin)
    platform.assert_restores_twin()
    assert_queries_equal_twin(platform, samples)
    project.run_deployment("adopt/verify")
    project.ok("erase", "--user", ALICE, "--verify")
