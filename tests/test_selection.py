"""The shards together are every test, `make test` keeps its budget, and a run that is cut short says so."""

import ast
import os
import re
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
import yaml

from tests.support.durations import TOTALS, read_costs
from tests.support.selection import SHARDS, choose_for_changes, read_file_costs, read_quick_files, split_into_shards
from tests.support.skips import EVERYWHERE, NOWHERE, RUNS, read_skips
from tests.support.wait import run_program

ROOT = Path(__file__).parents[1]
QUICK_SECONDS_MAX = 600
START_SECONDS = 50
"""What the workers spend on imports before their first test."""
MONGO = "tests/backup/test_mongo.py"
LAKE = "tests/backup/test_lake.py"
REACH = "tests/query/test_reach.py"
CLIENT = "tests/access/test_client.py"
COSTS = {MONGO: 20, LAKE: 10, REACH: 30, CLIENT: 5}


def run_pytest(directory, *options):
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "tests.support.selection",
        "-p",
        "tests.support.skips",
        *options,
    ]
    return run_program(command, directory, environment)


def test_every_file_that_pytest_collects_is_in_one_shard(pytestconfig):
    collected = [path for pattern in pytestconfig.getini("python_files") for path in (ROOT / "tests").rglob(pattern)]
    sharded = [ROOT / file for files in split_into_shards(read_file_costs(ROOT)).values() for file in files]
    assert sorted(sharded) == sorted(collected)


def test_the_shards_are_balanced():
    costs = read_file_costs(ROOT)
    for files in split_into_shards(costs).values():
        assert sum(map(costs.get, files)) == pytest.approx(sum(costs.values()) / len(SHARDS), rel=0.25)


def test_a_new_file_moves_few_others():
    costs = read_file_costs(ROOT)
    before = split_into_shards(costs)
    after = split_into_shards(costs | {"tests/test_new.py": 40})
    assert sum(len(before[number] - after[number]) for number in SHARDS) < len(costs) / 20


def test_ci_knows_every_shard():
    workflow = yaml.safe_load((ROOT / ".github/workflows/shards.yaml").read_text())
    assert workflow["jobs"]["shard"]["strategy"]["matrix"]["shard"] == list(SHARDS)
    assert f"shard_count={len(SHARDS)}\n" in (ROOT / ".ci/run").read_text()


def test_ci_reaches_every_shard_with_or_without_a_run_number(tmp_path):
    """Runs the lines of `.ci/run` that choose the shard."""
    choice = (ROOT / ".ci/run").read_text().partition("\nmake ")[0].replace('cd "$(dirname "$0")/.."', "")
    commit = "git -c user.name=test -c user.email=test@example.com commit --quiet --allow-empty --message next"
    date = "2026-01-01T00:00:00Z"  # so that the hashes are the same in every run
    environment = os.environ | {"GIT_AUTHOR_DATE": date, "GIT_COMMITTER_DATE": date, "GITHUB_RUN_NUMBER": ""}
    for count, next_run in ((len(SHARDS), "GITHUB_RUN_NUMBER=$number"), (100, commit)):
        script = f"git init --quiet; for number in $(seq {count}); do {next_run}\n{choice}\necho $shard; done"
        done = run_program(["bash", "-c", script], tmp_path, environment)
        assert set(map(int, done.stdout.split())) == set(SHARDS), done.stderr


def test_the_recorded_cost_of_make_test_is_within_its_budget():
    costs = read_costs(ROOT / TOTALS)
    files = read_quick_files(ROOT)
    assert [file for file in files if (file, "quick") not in costs] == [], "run `make durations T=FILE`"
    assert START_SECONDS + sum(costs[file, "quick"].cpu for file in files) <= QUICK_SECONDS_MAX


@pytest.mark.parametrize(("seconds", "files"), [(30, {REACH}), (50, {REACH, MONGO}), (999, {REACH, MONGO, LAKE})])
def test_changed_tests_come_first_and_then_the_nearest(seconds, files):
    changed_paths = ["tiering/backup/mongo/take.py", REACH, "docs/optional/client.md"]
    assert choose_for_changes(COSTS, changed_paths, seconds) == files


def test_a_new_lock_file_selects_the_cheapest_of_all():
    assert choose_for_changes(COSTS, ["constraints.txt"], 15) == {CLIENT, LAKE}


def test_a_shard_runs_its_own_files(tmp_path):
    (tmp_path / "tests").mkdir()
    for number in range(2 * len(SHARDS)):
        (tmp_path / "tests" / f"test_{number}.py").write_text("def test_it(): pass\n")
    passed_files = re.findall(r"PASSED (\S+)::", run_pytest(tmp_path, "-rA", "--shard", "3").stdout)
    assert len(passed_files) == 2
    assert set(passed_files) == split_into_shards(read_file_costs(tmp_path))[3]


def test_nothing_starts_after_the_deadline_and_the_rest_is_named(tmp_path):
    (tmp_path / "test_late.py").write_text("def test_a(): pass\ndef test_b(): 1 / 0\n")
    late = run_pytest(tmp_path, "--deadline", "0")
    assert late.returncode == 0
    assert "not reached: test_late.py (2)" in late.stdout
    assert run_pytest(tmp_path, "--deadline", "0", "--require-complete").returncode == 1
    in_time = run_pytest(tmp_path, "--deadline", "1000")
    assert in_time.returncode == 1
    assert "not reached" not in in_time.stdout


@pytest.mark.parametrize(
    ("source", "options", "exit_code"),
    [
        ("def test_a(): pytest.skip('a new reason')", "", 0),
        ("def test_a(): pytest.skip('a new reason')", "--strict-skips=ci -p xdist -n 1", 1),
        ("pytest.importorskip('absent')", "--strict-skips=ci --changed 1", 1),
        ("def test_a(): pytest.skip('needs mongos')", "--strict-skips=ci", 1),
        ("def test_a(): pytest.skip('needs Valkey 9')", "--strict-skips=engines", 1),
        (
            "@pytest.mark.skipif(True, reason='needs two cores')\ndef test_a(): pass\n"
            "def test_b(): pytest.skip('needs Valkey 9')",
            "--strict-skips=ci --deadline 1000 --require-complete -p xdist -n 2",
            0,
        ),
    ],
    ids=["bare", "unlisted", "module", "required everywhere", "required here", "listed"],
)
def test_a_skip_fails_unless_it_is_listed_for_the_run(tmp_path, source, options, exit_code):
    (tmp_path / "test_skip.py").write_text(f"import pytest\n{source}\n")
    done = run_pytest(tmp_path, *options.split())
    assert done.returncode == exit_code, done
    assert ("does not allow" in done.stdout) == bool(exit_code)


def find_skip_patterns(source):
    """Yield the reason of each skip, with `*` for what is computed."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call) and re.fullmatch(r"pytest\.(mark\.)?skip(if)?", ast.unparse(node.func)):
            reason = {keyword.arg: keyword.value for keyword in node.keywords}.get("reason") or node.args[0]
            parts = reason.values if isinstance(reason, ast.JoinedStr) else [reason]
            yield "".join(part.value if isinstance(part, ast.Constant) else "*" for part in parts)


def test_the_table_of_skips_matches_the_tests():
    """Otherwise a new reason would fail only when its shard has its turn."""
    reasons = read_skips()
    assert set(reasons.values()) <= {*RUNS, EVERYWHERE, NOWHERE}
    used_reasons = set()
    for path in ROOT.glob("tests/**/*.py"):
        source = path.read_text()
        for pattern in find_skip_patterns(source) if re.search(r"\.skip(if)?\(", source) else ():
            matches = {reason for reason in reasons if fnmatchcase(reason, pattern)}
            assert matches, f"add the reason of {path.name} to tests/skips.tsv: {pattern}"
            used_reasons |= matches
    assert used_reasons == set(reasons)
