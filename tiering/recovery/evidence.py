"""Evidence of a drill: its report as signed JSON, kept in the vault and as a file, which auditors verify themselves.

Signed with Ed25519. The key is derived from the backup key, or from a key of its own; each record names the one before
it by its hash, so that a missing one is noticed. Does not: judge the report; it signs failures just the same.
"""

from __future__ import annotations

import hashlib
import json
import os
from base64 import b64decode, b64encode
from binascii import Error as NotBase64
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
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.model.incident import RegionIncident
from tiering.settings import RecoverySettings, Settings
from tiering.stores.limits import parse_json

PREFIX = "evidence/"
KIND = "tiering drill evidence 1"
NEWEST = 20
"""Who asks for the last drill that passed looks at no more."""

_PURPOSE = b"tiering evidence ed25519"


@dataclass(frozen=True, slots=True)
class Signer:
    """An Ed25519 key made from a secret; `repr` shows its public half only."""

    _private: Ed25519PrivateKey

    @classmethod
    def of(cls, master: bytes) -> Signer:
        """Derive the key from 32 secret bytes."""
        return cls(Ed25519PrivateKey.from_private_bytes(HKDF(SHA256(), 32, None, _PURPOSE).derive(master)))

    def __repr__(self) -> str:
        return f"Signer({self.public})"

    @property
    def public(self) -> str:
        """The public key, base64: what an auditor needs."""
        return b64encode(self._private.public_key().public_bytes_raw()).decode()

    def sign(self, document: Mapping[str, Any], previous: str = "") -> dict[str, Any]:
        """Wrap a document into a signed record, which names the one before it by its sha256."""
        record = {"kind": KIND, "previous": previous, "public_key": self.public, "document": document}
        return record | {"signature": b64encode(self._private.sign(_canonical(record))).decode()}


def keep(vault: Vault, signer: Signer, name: str, document: Mapping[str, Any], file: Path | None) -> dict[str, Any]:
    """Sign a document, and keep it in the vault and, if asked for, in a private file.

    Raises:
        AlreadyExists: there is evidence of this name.
    """
    before = max((stat.key for stat in vault.names(PREFIX)), default="")
    previous = hashlib.sha256(vault.read(before)).hexdigest() if before else ""
    data = json.dumps(signer.sign(document, previous), indent=2, ensure_ascii=False).encode()
    vault.put(f"{PREFIX}{name}.json", data)
    if file is not None:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch(mode=0o600)
        file.write_bytes(data)
        os.chmod(file, 0o600)
    record: dict[str, Any] = json.loads(data)
    return record


def verify(data: bytes, trusted: Sequence[str]) -> dict[str, Any]:
    """Return the document of a signed record, if one of the trusted keys signed exactly this.

    `trusted` are public keys, base64: a key that stands only in the record proves nothing.

    Raises:
        CorruptCopy: it is no record, was changed, or was signed with another key.
    """
    hint = "Give the file that `tiering drill` wrote."
    try:
        record = parse_json(data, "verify", "evidence", hint)
        signature, public = b64decode(record.pop("signature"), validate=True), record["public_key"]
        document = record["document"]
        if record["kind"] != KIND or not isinstance(document, dict):
            raise KeyError("kind")
    except (ValueError, KeyError, TypeError, AttributeError, NotBase64, errors.CorruptCopy):
        raise _refuse("it is no evidence record", hint) from None
    if public not in trusted:
        raise _refuse("its key is not among the trusted ones", "Give the public key: --public-key.")
    try:
        Ed25519PublicKey.from_public_bytes(b64decode(public)).verify(signature, _canonical(record))
    except (InvalidSignature, ValueError, RecursionError):
        raise _refuse("it is not what was signed", "Somebody changed it: look for the copy in the vault.") from None
    return document


def history(vault: Vault, trusted: Sequence[str]) -> list[tuple[str, dict[str, Any]]]:
    """Return all evidence in the vault, oldest first, each checked, and that none between was taken out.

    Raises:
        CorruptCopy: a record was changed or taken out.
    """
    records: list[tuple[str, dict[str, Any]]] = []
    previous = ""
    for stat in vault.names(PREFIX):
        data = vault.read(stat.key)
        document = verify(data, trusted)
        if json.loads(data)["previous"] != previous:
            raise _refuse(f"a record before {stat.key} was taken out or exchanged")
        previous = hashlib.sha256(data).hexdigest()
        records.append((stat.key, document))
    return records


def newest_passed(vault: Vault, trusted: Sequence[str]) -> datetime | None:
    """Say when the newest drill began that passed; None: none did among the last.

    Raises:
        CorruptCopy: a record was changed.
    """
    for stat in reversed(deque(vault.names(PREFIX), NEWEST)):
        document = verify(vault.read(stat.key), trusted)
        if document["passed"] and document.get("incident") != RegionIncident.REGION_OUTAGE:  # that needs no backup
            return datetime.fromisoformat(document["began_at"])
    return None


def _canonical(record: Mapping[str, Any]) -> bytes:
    return json.dumps(record, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def _refuse(cause: str, hint: str = "") -> errors.CorruptCopy:
    return errors.CorruptCopy("verify", "evidence", cause, hint)


def signers_of(settings: Settings | RecoverySettings) -> list[Signer]:
    """Make the signing keys: the first one signs.

    Raises:
        SettingsError: TIERING_EVIDENCE_KEY is not 32 bytes in base64.
    """
    masters = Keyring(settings.backup_key or SecretStr("")).every()
    if settings.evidence_key is not None:
        try:
            own = b64decode(settings.evidence_key.get_secret_value(), validate=True)
        except (NotBase64, ValueError):
            own = b""
        if len(own) != 32:
            raise errors.SettingsError("read", "TIERING_EVIDENCE_KEY", "it is not 32 bytes in base64")
        masters = (own, *masters)
    return [Signer.of(master) for master in masters]
