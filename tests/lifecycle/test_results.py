"""Validation results are stored for every checkpoint, are bounded, and lose their samples with the rows."""

import json
import re
import secrets
from contextlib import closing

import psycopg2
import pytest
from pydantic import SecretStr

from tests.lifecycle.few_datasets import SmallInstallation
from tests.lifecycle.validations import move_of, validated
from tests.support.difficult import HALF, NUL
from tests.support.setups.installation import NOW, days_ago
from tiering.lifecycle.integrity import validation_results
from tiering.settings import load_settings
from tiering.stores.ledger.schema import install_ledger
from tiering.stores.postgres.connection import Postgres

BAD = f"market_bars/{days_ago(40):%Y-%m-%d}"


@pytest.fixture
def site(saved_stores, tmp_path):
    return SmallInstallation.prepared(saved_stores, tmp_path)


def listed(site):
    found = site.ok("results", "list", "--limit", 5000, "--json").json["results"]
    return sorted((one["unit"], one["transition"], one["outcome"]) for one in found)


def quarantine(site):
    """Quarantine a unit for the row of the symbol S1."""
    for at in (NOW, days_ago(40)):
        site.add_bars(at, 3)
    site.sql("UPDATE hot.market_bars SET volume = -4711 WHERE symbol = 'S1' AND ts = %s", (days_ago(40),))
    assert site.tiering("run", "hot-to-warm", "--dataset", "market_bars", "--at", NOW).code == 3


def expectation(success=False, kwargs=None, **result):
    config = {"type": "expect_column_max_to_be_between", "kwargs": kwargs or {"column": "a"}}
    return {"success": success, "expectation_config": config, "result": result, "exception_info": {}}


def test_no_row_value_is_outside_the_samples_and_nothing_is_lost():
    validation = validated()
    plain, samples = validation_results.split_samples(validation)
    assert not [word for word in ("value {{7", "key {{7", "observed {{7", "does not exist") if word in plain]
    joined = validation_results.join_samples(json.loads(plain), json.loads(samples))
    assert [one["result"] for one in joined["results"]] == [one["result"] for one in validation["results"]]
    assert joined["statistics"] == validation["statistics"]


def test_a_huge_result_is_bounded_and_keeps_its_failures():
    wide = {f"column {n}": "長" * 2000 for n in range(30)}
    failed = [expectation(unexpected_count=n, unexpected_rows=[wide] * 30) for n in range(20)]
    passed = [expectation(True, {"column": "a", "value_set": ["x" * 50] * 60})] * 700
    plain, samples = validation_results.split_samples({"success": False, "results": [*passed, *failed]})
    assert len(plain.encode()) <= 256 << 10
    assert len(samples.encode()) <= 64 << 10
    joined = validation_results.join_samples(json.loads(plain), json.loads(samples))
    assert [one["result"]["unexpected_count"] for one in joined["results"][-20:]] == list(range(20))
    assert joined["results"][-20]["result"]["unexpected_rows"]
    assert len(joined["results"]) + joined["meta"]["results_omitted"] == 720


def test_values_that_postgresql_refuses_are_stored(fresh_settings):
    odd = expectation(
        kwargs={"column": NUL, "max_value": float("inf")}, partial_unexpected_list=[NUL, HALF, float("nan")]
    )
    with closing(Postgres(fresh_settings.warm_pg_url, "ledger")) as ledger:
        install_ledger(ledger)
        for _ in range(2):
            with ledger.transaction("store", "a result") as connection:
                validation_results.store_result(
                    connection, move_of("odd", days_ago(1)), {"success": False, "results": [odd]}, False
                )
        stored = validation_results.read_result(ledger, "odd/2026-06-14T12")
    assert stored.validation["results"][0]["result"]["partial_unexpected_list"] == [NUL, HALF, "nan"]
    assert json.loads(validation_results.to_text(stored.validation)) == stored.validation
    assert len(stored.of_unit) == 1


@pytest.mark.parametrize(
    ("monitor", "external", "wanted"),
    [
        (None, None, None),
        ("monitor:9464", None, None),
        ("http://me:secret@[::1]:9464/", None, "http://[::1]:9464/data-docs/x"),
        ("http://monitor:9464", "https://ops.test/a (b)/?token=1", "https://ops.test/a%20%28b%29/data-docs/x"),
    ],
)
def test_links_have_no_credentials(settings, monitor, external, wanted):
    changed = settings.model_copy(update={"monitor_url": monitor, "monitor_external_url": external})
    assert validation_results.data_docs_url(changed, "x") == wanted


@pytest.mark.slow
def test_a_quarantined_result_is_explained_forced_and_loses_its_samples_to_a_delete(site):
    quarantine(site)
    assert listed(site) == [(BAD, "hot-to-warm", "quarantined")]
    assert "-4711" in site.ok("results", "show", BAD).out
    said = site.ok("explain", "market_bars", "--at", NOW).err
    assert f"`tiering results show {BAD}`" in said
    assert "TIERING_MONITOR_EXTERNAL_URL" in said
    with (site.directory / ".env").open("a") as file:
        file.write("TIERING_MONITOR_EXTERNAL_URL=http://127.0.0.1:1\n")
    (unit,) = site.ok("explain", "market_bars", BAD, "--at", NOW, "--json").json["units"]
    assert unit["validation"]["data_docs"] == f"http://127.0.0.1:1/data-docs/validations/{BAD}/hot-to-warm"
    assert unit["validation"]["data_docs"] in site.ok("explain", "market_bars", BAD, "--at", NOW).err

    site.ok("release", BAD, "--force", "--reason", "known")
    site.move("market_bars", "hot-to-warm")
    assert listed(site) == [(BAD, "hot-to-warm", "forced")]
    assert "-4711" in site.ok("results", "show", BAD, "--json").out

    site.ok("delete", "market_bars", "--where", "volume < 0", "--yes", "--reason", "wrong", "--at", NOW)
    shown = site.ok("results", "show", BAD)
    assert ("-4711" in shown.out, shown.json["success"], "removed" in shown.err) == (False, False, True)


@pytest.mark.slow
@pytest.mark.parametrize("dataset", ["market_bars", "news"])
def test_every_checked_transition_stores_a_result_until_the_unit_expires(fresh_settings, tmp_path, dataset):
    site = SmallInstallation.on(fresh_settings, tmp_path, dataset)
    add = site.add_bars if dataset == "market_bars" else site.add_articles
    old = days_ago(800)
    add(NOW, 3)
    add(old, 3)
    site.move(dataset, "hot-to-warm")
    add(old, 2, first=3)
    site.move(dataset, "merge", "warm-to-cold")
    found = listed(site)
    assert [one[1:] for one in found] == [(name, "passed") for name in ("hot-to-warm", "merge", "warm-to-cold")]
    assert site.ok("results", "show", found[0][0], "--transition", "merge").json["success"]
    policy = site.directory / "deployments" / "policies.yaml"
    policy.write_text(re.sub(r"(retention|GLACIER_IR): \d+y", r"\1: 2y", policy.read_text()))
    site.move(dataset, "expire")
    assert listed(site) == []
    assert site.tiering("results", "show", found[0][0]).code == 1


@pytest.mark.slow
def test_the_sweep_keeps_the_newest_results_and_the_quarantined_one(site):
    quarantine(site)
    site.sql(
        """INSERT INTO tiering.validation_result
           SELECT dataset, begin_at - n * interval '1 day', transition, n, 0, suite, 1, 0, n % 2 = 0,
                  checked_at + n * interval '1 second', '{}'
           FROM tiering.validation_result, generate_series(1, 2400) n"""
    )
    site.ok("sweep", "--at", NOW)
    assert {unit for unit, _, _ in listed(site)} == {BAD, *map(str, range(401, 2401))}


@pytest.mark.slow
def test_an_upgrade_gives_samples_only_to_roles_that_move_rows(site):
    reader, mover = (f"{name}_{secrets.token_hex(4)}" for name in ("reader", "mover"))
    site.sql(
        f"""CREATE ROLE {reader}; CREATE ROLE {mover}; GRANT USAGE ON SCHEMA tiering TO {reader}, {mover};
            GRANT SELECT ON ALL TABLES IN SCHEMA tiering TO {reader};
            GRANT ALL ON ALL TABLES IN SCHEMA tiering TO {mover};
            DROP TABLE tiering.validation_sample, tiering.validation_result;
            UPDATE tiering.schema_version SET version_num = '2'"""
    )
    try:
        quarantine(site)
        url = load_settings(site.directory / ".env").warm_pg_url
        for role, wanted in ((reader, "withheld"), (mover, "shown")):
            dsn = psycopg2.extensions.make_dsn(url.get_secret_value(), options=f"-c role={role}")
            with closing(Postgres(SecretStr(dsn), "ledger")) as ledger:
                stored = validation_results.read_result(ledger, BAD)
            assert (stored.samples, "-4711" in str(stored.validation)) == (wanted, wanted == "shown")
    finally:
        site.sql(f"DROP OWNED BY {reader}, {mover}; DROP ROLE {reader}, {mover}")
