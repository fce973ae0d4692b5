"""Drill evidence: modified, replaced and removed records are detected."""

from __future__ import annotations

import json
import secrets
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import SecretStr

from tests.support.commands import run_in_process
from tests.support.directory_objects import DirectoryObjects
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.errors import AlreadyExists, CorruptCopy
from tiering.recovery.evidence import EvidenceSigner, read_evidence_history, store_record, verify_evidence_record

SIGNER = EvidenceSigner.from_secret(bytes(range(32)))
REPORT = {"drill_id": "20261123T080000Z-tier1-complete_outage", "passed": False, "rto_s": 41.2, "Ümlaut": "–"}


@pytest.fixture
def vault(tmp_path: Path) -> Vault:
    return Vault(DirectoryObjects(tmp_path / "bucket"), Keyring(SecretStr(b64encode(secrets.token_bytes(32)).decode())))


def test_evidence_verifies_from_file_and_vault(vault: Vault, tmp_path: Path) -> None:
    file = tmp_path / "evidence" / "one.json"
    store_record(vault, SIGNER, "one", REPORT, file)
    assert verify_evidence_record(file.read_bytes(), [SIGNER.public_key]) == REPORT
    assert read_evidence_history(vault, [SIGNER.public_key]) == [("evidence/one.json", REPORT)]
    assert file.stat().st_mode & 0o077 == 0
    with pytest.raises(AlreadyExists):
        store_record(vault, SIGNER, "one", REPORT, None)


def test_untrusted_key_in_the_record_is_rejected(vault: Vault) -> None:
    forger = EvidenceSigner.from_secret(secrets.token_bytes(32))
    forged = json.dumps(forger.sign(REPORT | {"passed": True})).encode()
    with pytest.raises(CorruptCopy, match="not among the trusted"):
        verify_evidence_record(forged, [SIGNER.public_key])
    swapped = json.loads(forged) | {"public_key": SIGNER.public_key}
    with pytest.raises(CorruptCopy, match="signature does not match"):
        verify_evidence_record(json.dumps(swapped).encode(), [SIGNER.public_key])


@pytest.mark.slow
@given(st.data())
@settings(max_examples=100, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_no_flipped_byte_verifies_as_something_else(data: Any) -> None:
    record = json.dumps(SIGNER.sign(REPORT, "ab" * 32), ensure_ascii=False).encode()
    place = data.draw(st.integers(0, len(record) - 1))
    changed = record[:place] + bytes([record[place] ^ data.draw(st.integers(1, 255))]) + record[place + 1 :]
    try:
        assert (
            verify_evidence_record(changed, [SIGNER.public_key]) == REPORT
        )  # base64 has spare bits, and JSON has optional whitespace
    except CorruptCopy:
        return


def test_removed_record_is_detected(vault: Vault) -> None:
    for name in ("1", "2", "3"):
        store_record(vault, SIGNER, name, REPORT | {"drill_id": name}, None)
    assert [key for key, _ in read_evidence_history(vault, [SIGNER.public_key])] == [
        f"evidence/{n}.json" for n in "123"
    ]
    vault.discard(["evidence/2.json"])
    with pytest.raises(CorruptCopy, match="removed"):
        read_evidence_history(vault, [SIGNER.public_key])


def test_the_signer_shows_no_secret() -> None:
    assert repr(SIGNER) == f"Signer({SIGNER.public_key})"


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", b'{"signature": 1}', b'{"signature": "AA=="}'])
def test_malformed_record_is_rejected(data: bytes) -> None:
    with pytest.raises(CorruptCopy, match="not an evidence record"):
        verify_evidence_record(data, [SIGNER.public_key])


def test_the_command_prints_only_the_key_that_signs(tmp_path: Path) -> None:
    backup_secret = bytes(32)
    variables = {
        "TIERING_BACKUP_DIR": str(tmp_path),
        "TIERING_BACKUP_KEY": b64encode(backup_secret).decode(),
        "TIERING_EVIDENCE_KEY": b64encode(bytes(range(32))).decode(),
    }
    done = run_in_process(variables, tmp_path, "evidence", "key")
    assert done.stdout == f"{SIGNER.public_key}\n"
    assert EvidenceSigner.from_secret(backup_secret).public_key in done.stderr
