"""`tiering plan` and `tiering explain` as users and scripts run them."""

from __future__ import annotations

import re
import stat
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from tests.support.commands import AT, Install, Run, document
from tests.support.setups.table_dataset import POLICIES
from tiering.model import Pin, Placement, Term, Transition
from tiering.policy.parser import parse_policies
from tiering.settings import Settings
from tiering.stores.ledger.placement import put_pin
from tiering.stores.opening import open_stores

NOW = datetime.fromisoformat(AT)


@pytest.fixture
def seeded(run: Run, install: Install) -> Run:
    """Run commands on a small dataset with rows due for every tier."""
    install("market_bars")
    assert run("seed", "--symbols", "1", "--days", "1", "--at", AT).returncode == 0
    return run


def test_saved_plan_is_applied_once_and_rejected_if_altered(seeded: Run, tmp_path: Path) -> None:
    words = ("plan", "--dataset", "market_bars", "--at", AT)
    shown = seeded(*words)
    assert shown.returncode == 0
    assert "USD a month" in shown.stdout
    assert "no past move" in " ".join(shown.stdout.split())
    planned = document(seeded(*words, "--out", "plan.json", "--json"))
    assert planned["totals"]["moves"] == len(planned["estimates"]) == len(planned["plans"][0]["moves"]) > 0
    assert {place["place"] for place in planned["totals"]["places"]} == {"hot", "warm"}
    assert stat.S_IMODE((tmp_path / "plan.json").stat().st_mode) == 0o600

    applied = document(seeded("plan", "--apply", "plan.json", "--at", AT, "--json"))
    assert len(applied["receipts"]) == planned["totals"]["moves"]
    assert (applied["already_applied"], applied["problems"]) == (False, {})
    again = seeded("plan", "--apply", "plan.json", "--at", AT)
    assert (again.returncode, "already applied: nothing was changed" in again.stdout) == (0, True)
    text = (tmp_path / "plan.json").read_text()
    (tmp_path / "plan.json").write_text(text.replace("hot-to-warm", "compress", 1))
    done = seeded("plan", "--apply", "plan.json", "--at", AT, "--json")
    assert (done.returncode, "altered" in document(done)["error"]["cause"]) == (1, True)
    assert "tiering plan --out" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (("--apply", "none.json"), 1, "No such file"),
        (("--apply", "none.json", "--dataset", "market_bars"), 2, "cannot be combined"),
        (("--out", "nowhere/plan.json", "--at", AT), 1, "write plan"),
    ],
)
def test_invalid_plan_arguments_are_reported(
    run: Run, install: Install, arguments: tuple[str, ...], code: int, message: str
) -> None:
    install("market_bars")
    done = run("plan", *arguments)
    assert (done.returncode, message in done.stderr) == (code, True), done.stderr


@pytest.mark.slow
def test_a_unit_that_waits_for_newer_rows_has_no_next_change_in_the_past(seeded: Run, tmp_path: Path) -> None:
    with (tmp_path / "policies.yaml").open("a") as policy:
        policy.write("age_from: newest_row\n")  # under no other rule does a unit wait for newer rows
    lines = seeded("plan", "--dataset", "market_bars", "--at", "2099-01-01T00:00Z").stdout.splitlines()
    [line] = [line for line in lines if " hot " in line and " newest " in line]
    assert not re.search(r"\d{4}-\d\d-\d\d", line)


@pytest.mark.slow
def test_explain_shows_every_rule_and_the_placement_decision(seeded: Run, fresh_settings: Settings) -> None:
    units = document(seeded("explain", "market_bars", "--at", AT, "--json"))["units"]
    young = next(unit for unit in units if unit["reasons"] and unit["reasons"][0]["code"] == "young")
    name = "/".join(young["unit"].split("/")[:2])
    begin = datetime.fromisoformat(f"{name.split('/')[1]}T00:00+00:00")
    terms = (Term("heat", "250.0/day", "> 100/day", "hot", 60, 1),)
    pin = Pin("market_bars", begin, Transition.HOT_TO_WARM, 86400, terms, NOW, NOW + timedelta(days=30))
    with open_stores(fresh_settings, parse_policies(POLICIES.read_text(), str(POLICIES))) as stores:
        assert stores.policies.placement == Placement()
        with stores.warm.transaction("pin", name) as connection:
            assert put_pin(connection, pin, None)
    (unit,) = document(seeded("explain", "market_bars", "--unit", name, "--at", AT, "--json"))["units"]
    assert [reason["code"] for reason in unit["reasons"]] == ["young", "pinned"]
    rule = next(rule for rule in unit["rules"] if rule["transition"] == "hot-to-warm")
    assert (rule["policy"], rule["threshold"], rule["verdict"]) == ("7d", "8d", "waits")
    assert unit["next_date"] == rule["due_at"]
    assert unit["pins"][0]["terms"][0]["value"] == "250.0/day"
    shown = seeded("explain", "market_bars", name, "--at", AT).stdout
    assert all(word in shown for word in ("to-cold", "threshold", "250.0/day", "1d later", "pinned"))
    everything = seeded("explain", "market_bars", "--all", "--at", AT).stdout
    assert everything.count("verdict") == len(units)


@pytest.mark.slow
def test_explain_shows_why_a_state_table_never_moves(run: Run, install: Install) -> None:
    install("market_bars", "positions", "user_activity")
    done = run("explain", "positions", "--json")
    assert done.returncode == 0, done.stderr
    (note,) = document(done)["notes"]
    assert note["code"] == "state_table"
    assert "it is backed up" in note["text"]
    planned = document(run("plan", "--class", "user_data", "--at", AT, "--json"))
    assert [plan["dataset"] for plan in planned["plans"]] == ["user_activity"]
