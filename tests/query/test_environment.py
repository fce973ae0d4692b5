"""No variable of the environment changes what a query returns, or what a delete removes."""

import json
import os
import subprocess
import sys

import pytest

from tests.corrections.notes import COLD, DOCUMENTS, HOT, TABLE, WARM, NotesInstallation, time_of

pytestmark = pytest.mark.slow

PERSIAN = {"LANG": "fa_IR.UTF-8", "LC_ALL": "fa_IR.UTF-8", "TZ": "Asia/Tehran"}
THAI = {"LANG": "th_TH.UTF-8", "LC_ALL": "th_TH.UTF-8", "TZ": "Asia/Bangkok"}
LIBPQ = {"PGTZ": "Pacific/Kiritimati", "PGDATESTYLE": "SQL, DMY", "PGOPTIONS": "-c TimeZone=Pacific/Kiritimati"}
STATEMENTS = (
    """SELECT extract(year FROM ts)::int, extract(day FROM ts)::int, extract(day FROM date_trunc('month', ts))::int,
              upper(person) FROM {} ORDER BY ts, person""",
    "SELECT count(*)::int FROM {} WHERE ts < '03/09/2024'",
)


def run_with(site, variables, *words):
    with site.entered():
        command = [sys.executable, "-m", "tiering.cli.main", *words, "--json"]
        ran = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    return json.loads(ran.stdout)


def test_a_query_gives_the_answer_of_a_plain_table(fresh_settings, tmp_path):
    site = NotesInstallation.create(fresh_settings, tmp_path, TABLE)
    site.write(TABLE, (HOT, WARM, COLD))
    site.sql(f"CREATE TABLE plain AS TABLE hot.{TABLE}")
    site.run(TABLE, "hot-to-warm", "warm-to-cold")
    for variables, statement in ((PERSIAN, 0), (THAI, 0), (LIBPQ, 0), (LIBPQ, 1)):
        expected = [list(row) for row in site.sql(STATEMENTS[statement].format("plain"))]
        assert run_with(site, variables, "query", STATEMENTS[statement].format(TABLE))["rows"] == expected, variables


@pytest.mark.parametrize(
    ("dataset", "variables"), [(DOCUMENTS, PERSIAN), (DOCUMENTS, THAI), (TABLE, LIBPQ)], ids=["fa", "th", "libpq"]
)
def test_a_delete_removes_only_the_selected_rows(fresh_settings, tmp_path, dataset, variables):
    site = NotesInstallation.create(fresh_settings, tmp_path, dataset)
    site.fill(dataset, (HOT, WARM, COLD))
    run_with(site, variables, "delete", dataset, "--where", f"ts < '{time_of(WARM):%F} 13:00'", "--yes")
    left = site.ok("query", f"SELECT person FROM {dataset} ORDER BY person", "--json").json["rows"]
    assert left == [["anna"], ["bert"]]
