"""Sign, store and verify the reports of disaster recovery tests (drills), as evidence for auditors.

A report is signed JSON, stored in the backup repository and optionally in a file. The Ed25519 signing key is derived
from the backup key or from a separate evidence key. Each record contains the hash of the previous record, so a missing
record is detected. Reports of failed tests are signed too.
"""

from __future__ import annotations

import binascii
import hashlib
import json
import logging
import os
import re
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from pydantic import SecretStr

from tiering import errors
from tiering.backup import Keyring, Vault
from tiering.model.incident import RegionIncident
from tiering.settings import RecoverySettings, Settings
from tiering.stores.limits import parse_json

log = logging.getLogger(__name__)

PREFIX = "evidence/"
KIND = "tiering drill evidence 1"
SEARCHED_RECORDS_MAX = 20
"""How many of the newest reports are searched for the last disaster recovery test that passed."""

_UNREADABLE = "unreadable "
"""Marks a signed report's link to the previous report if that report could not be decrypted.

The link is then this prefix followed by the previous report's name, instead of its hash.
"""

_PURPOSE = b"tiering evidence ed25519"


@dataclass(frozen=True, slots=True)
class EvidenceSigner:
    """An Ed25519 key derived from a secret. `repr` shows only the public key."""

    _private: Ed25519PrivateKey

    @classmethod
    def from_secret(cls, master: bytes) -> EvidenceSigner:
        """Derive the key from 32 secret bytes."""
        return cls(Ed25519PrivateKey.from_private_bytes(HKDF(SHA256(), 32, None, _PURPOSE).derive(master)))

    def __repr__(self) -> str:
        return f"Signer({self.public_key})"

    @property
    def public_key(self) -> str:
        """The public key in base64, which an auditor needs."""
        return b64encode(self._private.public_key().public_bytes_raw()).decode()

    def sign(self, document: Mapping[str, Any], previous: str = "") -> dict[str, Any]:
        """Wrap a document in a signed record. `previous` is the SHA-256 of the previous record."""
        record = {"kind": KIND, "previous": previous, "public_key": self.public_key, "document": document}
        return record | {"signature": b64encode(self._private.sign(_canonical_json(record))).decode()}


def store_record(
    vault: Vault, signer: EvidenceSigner, name: str, document: Mapping[str, Any], file: Path | None
) -> dict[str, Any]:
    """Sign a recovery test's report, and store it in the backup repository and optionally in a private file.

    Raises:
        AlreadyExists: A report with this name already exists.
    """
    last_name = max((stat.key for stat in vault.list_objects(PREFIX)), default="")
    previous = ""
    if last_name:
        last_data = _read_record(vault, last_name)
        previous = _UNREADABLE + last_name if last_data is None else hashlib.sha256(last_data).hexdigest()
    data = json.dumps(signer.sign(document, previous), indent=2, ensure_ascii=False).encode()
    vault.put(f"{PREFIX}{name}.json", data)
    if file is not None:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch(mode=0o600)
        file.write_bytes(data)

        # `touch` does not change the mode of an existing file.
        os.chmod(file, 0o600)
    record: dict[str, Any] = json.loads(data)
    return record


def verify_evidence_record(data: bytes, trusted_keys: Sequence[str]) -> dict[str, Any]:
    """Verify a record's signature and return its document.

    `trusted_keys` are public keys in base64. The key inside the record is not trusted by itself.

    Raises:
        CorruptCopy: the data is not a record, was modified, or was signed with another key.
    """
    hint = "Pass the file that `tiering drill` wrote."
    try:
        record = parse_json(data, "verify", "evidence", hint)
        signature = b64decode(record.pop("signature"), validate=True)
        public_key = record["public_key"]
        document = record["document"]
        if record["kind"] != KIND or not isinstance(document, dict):
            raise KeyError("kind")
    except ValueError, KeyError, TypeError, AttributeError, binascii.Error, errors.CorruptCopy:
        raise _invalid_evidence_error("the file is not an evidence record (a signed drill report)", hint) from None
    if public_key not in trusted_keys:
        raise _invalid_evidence_error(
            "the key that signed this drill report is not among the trusted keys",
            "If you trust that key, pass its public key with --public-key.",
        )
    try:
        Ed25519PublicKey.from_public_bytes(b64decode(public_key)).verify(signature, _canonical_json(record))
    except InvalidSignature, ValueError, RecursionError:
        raise _invalid_evidence_error(
            "the signature does not match the drill report",
            "The report was modified. Use the copy in the backup repository.",
        ) from None
    return document


def read_evidence_history(vault: Vault, trusted_keys: Sequence[str]) -> list[tuple[str, dict[str, Any]]]:
    """Verify all signed recovery test reports in the backup repository, and return them, oldest first.

    Raises:
        CorruptCopy: A report was modified or removed, as shown by its signature or by the chain of hashes.
    """
    records: list[tuple[str, dict[str, Any]]] = []

    # The accepted values of the next record's `previous`. After a record that cannot be decrypted, they are unknown.
    links: set[str] | None = {""}
    for stat in vault.list_objects(PREFIX):
        if (data := _read_record(vault, stat.key)) is None:
            if links:
                log.warning("skipping the reports from %s onwards whose key is not in TIERING_BACKUP_KEY", stat.key)
            links = None
            continue
        document = verify_evidence_record(data, trusted_keys)
        if links is not None and json.loads(data)["previous"] not in links:
            raise _invalid_evidence_error(f"a signed drill report before {stat.key} was removed or replaced")
        links = {hashlib.sha256(data).hexdigest(), _UNREADABLE + stat.key}
        records.append((stat.key, document))
    return records


def last_passed_at(vault: Vault, trusted_keys: Sequence[str]) -> datetime | None:
    """Return when the newest disaster recovery test that passed began, or None if no recent test passed.

    Only the last `SEARCHED_RECORDS_MAX` reports are read.

    Raises:
        CorruptCopy: A signed report was modified.
    """
    for stat in reversed(deque(vault.list_objects(PREFIX), SEARCHED_RECORDS_MAX)):
        if (data := _read_record(vault, stat.key)) is None:
            continue
        document = verify_evidence_record(data, trusted_keys)

        # A failover drill restores no backup, so it does not count.
        if document["passed"] and document.get("incident") != RegionIncident.REGION_OUTAGE:
            return datetime.fromisoformat(document["began_at"])
    return None


def newest_by_tier(vault: Vault, trusted_keys: Sequence[str]) -> dict[int, dict[str, Any]]:
    """Return the report of the newest disaster recovery test of each recovery group, whether or not it passed.

    Raises:
        CorruptCopy: A signed report was modified.
    """
    # Names begin with the drill's time and are listed in order, so the last name of each tier is its newest.
    names = {}
    for stat in vault.list_objects(PREFIX):
        if match := re.search(r"-tier(\d+)-", stat.key):
            names[int(match[1])] = stat.key
    return {
        tier: verify_evidence_record(data, trusted_keys)
        for tier, name in names.items()
        if (data := _read_record(vault, name))
    }


def _read_record(vault: Vault, name: str) -> bytes | None:
    """Download a signed report from the backup repository; return None if its encryption key is not configured."""
    try:
        return vault.read(name)
    except errors.KeyMissing:
        return None


def _canonical_json(record: Mapping[str, Any]) -> bytes:
    return json.dumps(record, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def _invalid_evidence_error(cause: str, hint: str = "") -> errors.CorruptCopy:
    return errors.CorruptCopy("verify", "evidence", cause, hint)


def signers_of(settings: Settings | RecoverySettings) -> list[EvidenceSigner]:
    """Derive the keys for recovery test reports. The first key signs new reports, and all of them can verify.

    Raises:
        SettingsError: TIERING_EVIDENCE_KEY is not 32 bytes in base64.
    """
    masters = Keyring(settings.backup_key or SecretStr("")).all_keys()
    if settings.evidence_key is not None:
        try:
            evidence_key = b64decode(settings.evidence_key.get_secret_value(), validate=True)
        except binascii.Error, ValueError:
            evidence_key = b""
        if len(evidence_key) != 32:
            raise errors.SettingsError(
                "read",
                "TIERING_EVIDENCE_KEY",
                "the key is not 32 bytes in base64",
                "Check that the key was copied completely.",
            )
        masters = (evidence_key, *masters)
    return [EvidenceSigner.from_secret(master) for master in masters]
