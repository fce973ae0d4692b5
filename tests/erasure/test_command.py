"""`tiering erase`: dry run, refusal, erasure and verification. The name never appears in the output."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands import environment
from tests.support.setups.personal_data import PERSON, open_people
from tests.support.setups.table_dataset import NOW, days_ago
from tiering.cli.main import main
from tiering.settings import Settings

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def run(
    fresh_settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Run:
    for name, value in environment(fresh_settings).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)

    def run_it(*arguments: str) -> tuple[int, str, str]:
        capsys.readouterr()
        with pytest.raises(SystemExit) as ended:
            main(("erase", "--user", PERSON, *arguments))
        output = capsys.readouterr()
        return int(ended.value.code or 0), output.out, output.err

    return run_it


@pytest.mark.slow
def test_dry_run_refusal_erasure_and_verification(fresh_settings: Settings, run: Run) -> None:
    with open_people(fresh_settings) as people:
        for days in (0, 40, 800):
            people.insert(days_ago(days), 5)
        people.run()
        people.stores.ledger.place_hold("user_activity", days_ago(40), "case 9", "lawyer")

        code, output, _ = run("--dry-run", "--json")
        document: dict[str, Any] = json.loads(output)
        assert code == 1
        assert {place["store"] for place in document["places"]} >= {"warm", "lake"}
        assert [o["reason"] for o in document["obstacles"]] == ["under legal hold: case 9"] * len(document["obstacles"])

        code, output, _ = run("--reason", "request 1", "--json")
        assert (code, json.loads(output)["refused"]) == (1, True)
        assert people.persons_rows() == 6

        people.stores.ledger.lift_hold("user_activity", days_ago(40), "closed", "lawyer")
        assert run("--verify")[0] == 3
        code, output, error = run("--reason", "request 1", "--at", NOW.isoformat())
        assert code == 0, error
        assert "Certificate of erasure 1" in output
        assert PERSON not in output + error
        code, output, _ = run("--verify", "--json")
        assert (code, json.loads(output)["hits"]) == (0, [])
        assert people.persons_rows() == 0


def test_an_id_in_another_encoding_is_refused(run: Run) -> None:
    code, _, error = run("--user", "Zoë".encode("latin-1").decode(errors="surrogateescape"), "--dry-run")
    assert code == 2
    assert "not UTF-8" in error


@pytest.mark.parametrize("arguments", [(), ("--reason", " "), ("--reason", f"{PERSON} asked")])
def test_reason_is_required_and_must_not_contain_the_name(run: Run, arguments: tuple[str, ...]) -> None:
    code, output, error = run(*arguments)
    assert code == 2
    assert PERSON not in output + error
