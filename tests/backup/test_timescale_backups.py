"""Backups of a database with a compressed hypertable, and a repair of its rows from one."""

import pytest
from pydantic import SecretStr

from tests.support.servers.older_postgres import older_postgres
from tests.support.setups.visits import ANN, Visits
from tiering.embedded.binaries import find_postgres_bin

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("native_timescale")]


@pytest.fixture
def site(fresh_settings, tmp_path):
    """On a server of its own, because a physical backup leaves a replication slot."""
    with (
        older_postgres(17, programs=find_postgres_bin()) as url,
        older_postgres(17, programs=find_postgres_bin()) as scratch_url,
    ):
        urls = dict.fromkeys(("hot_pg_url", "warm_pg_url"), SecretStr(url("web")))
        urls["scratch_pg_url"] = SecretStr(scratch_url("postgres"))
        yield Visits.create(fresh_settings.model_copy(update=urls), tmp_path, people=20)


@pytest.mark.parametrize("method", ["logical", "physical"])
def test_a_backup_with_a_compressed_chunk_is_proven(site, method):
    site.set_policy(("logical", method))
    assert site.ok("backup", "postgresql", "--json").json["backups"][0]["state"] == "PROVEN"


def test_a_repair_writes_compressed_rows_back(site):
    site.ok("backup", "postgresql", "--no-prove")
    [(backed_up_at,)] = site.sql("SELECT now()")
    site.own(f"UPDATE visits SET clicks = -1 WHERE person = '{ANN}' AND clicks < 3")
    site.own(f"DELETE FROM visits WHERE person = '{ANN}' AND clicks = 9")
    site.compress()
    site.ok("repair", "visits", "--to", backed_up_at, "--replace", "--yes")
    site.assert_equals_twin()


@pytest.mark.parametrize("statement", [
    "CREATE TABLE zero AS SELECT '-0'::float8",
    "SELECT _timescaledb_functions.freeze_chunk(public.show_chunks('visits'))",
], ids=["negative zero", "frozen chunk"])  # fmt: skip
def test_a_logical_backup_needs_no_superuser(site, statement):
    site.own(statement)
    site.sql("CREATE ROLE member LOGIN IN ROLE tiering")
    url = site.setting("hot_pg_url")
    env_file = site.directory / ".env"
    env_file.write_text(env_file.read_text().replace(url, url.replace("//tiering@", "//member@")))
    assert site.sql("SHOW is_superuser") == [("off",)]
    assert site.ok("backup", "postgresql", "--json").json["backups"][0]["state"] == "PROVEN"
