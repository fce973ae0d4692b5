"""Compose restores nothing under a running server, and starts no flow on half-restored stores."""

import json
import socket

import pytest

from tests.support.setups.installation import NOW, Installation
from tiering import errors
from tiering.recovery.compose import ComposeRecovery, ComposeRequest
from tiering.recovery.recover import RecoveryPlan, RecoveryStep

PHRASE = "overwrite mongodb postgresql with latest"


@pytest.fixture
def site(tmp_path):
    """Something listens at PostgreSQL's address, and a recovery has not restored MongoDB."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        lines = [f"TIERING_{tier}_PG_URL=postgresql://{address}/trading" for tier in ("HOT", "WARM")]
        (tmp_path / ".env").write_text("\n".join([*lines, f"TIERING_S3_URL=http://{address}"]))
        journal = {"request": {"to": "latest"}, "at": NOW.isoformat(), "pending": ["mongodb/main"], "phrase": PHRASE}
        (tmp_path / "recovery.json").write_text(json.dumps(journal))
        yield Installation(tmp_path)


def test_an_interrupted_recovery_is_not_finished(site):
    assert "recovery has not restored mongodb/main" in site.tiering("recover-compose", "--finish").err
    assert (site.directory / "recovery.json").exists()


def test_an_abandoned_recovery_is_still_finished(site):
    site.ok("recover-compose", "--abandon")

    assert json.loads((site.directory / "recovery.json").read_text())["pending"] == []


def test_an_earlier_approval_counts_only_for_its_request_phrase_and_stores(site):
    def plan(store):
        return RecoveryPlan(NOW, (RecoveryStep(store, "main", "its server", "data", "a backup"),))

    with site.entered():
        recovery = ComposeRecovery(site.directory, "test", print)

    assert recovery.repeats_approval(ComposeRequest("latest"), plan("mongodb"), PHRASE)
    assert not recovery.repeats_approval(ComposeRequest("latest"), plan("mongodb"), "")
    assert not recovery.repeats_approval(ComposeRequest("latest"), plan("redis"), PHRASE)
    assert not recovery.repeats_approval(ComposeRequest(NOW.isoformat()), plan("mongodb"), PHRASE)


def test_another_recovery_must_include_what_is_pending(site):
    with site.entered(), pytest.raises(errors.BadArgument, match="has not restored mongodb/main"):
        ComposeRecovery(site.directory, "test", print)._require_pending_included(("postgresql/main",))


def test_nothing_is_restored_while_postgresql_listens(site):
    with site.entered(), pytest.raises(errors.HeldError, match="compose down"):
        ComposeRecovery(site.directory, "test", print).restore(ComposeRequest("latest"), RecoveryPlan(NOW, ()), "Ada")
