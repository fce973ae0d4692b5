"""Manage the keys that encrypt and decrypt everything in the backup repository.

The keys come from the setting `TIERING_BACKUP_KEY`.
"""

from __future__ import annotations

import binascii
import hashlib
from base64 import b64decode
from dataclasses import dataclass
from functools import lru_cache

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from pydantic import SecretStr

from tiering.errors import CorruptCopy, KeyMissing, SettingsError

KEY_BYTES = 32
_ID_BYTES = 8


@dataclass(frozen=True, slots=True)
class Keyring:
    """The backup keys. The first one encrypts, and any of them can decrypt. `repr` does not show them.

    Attributes:
        keys: comma-separated base64 keys of 32 bytes each, newest first.
    """

    keys: SecretStr

    def newest_key(self) -> tuple[bytes, bytes]:
        """Return the id and the bytes of the key that encrypts; raise SettingsError if a key is malformed or absent."""
        return next(iter(self._keys_by_id().items()))

    def find(self, key_id: bytes, name: str) -> bytes:
        """Return the key with which an object was encrypted.

        Raises:
            KeyMissing: it is not in the keyring. The message shows key ids, never keys.
        """
        key = self._keys_by_id().get(key_id)
        if key is None:
            known_ids = ", ".join(self.ids())
            cause = f"the object was encrypted with key {key_id.hex()}, but the configured keys are {known_ids}"
            hint = (
                "Get that key from your key escrow (your safe copy of the backup keys). Append it to "
                "TIERING_BACKUP_KEY after a comma."
            )
            raise KeyMissing("decrypt", name, cause, hint)
        return key

    def all_keys(self) -> tuple[bytes, ...]:
        """Return the bytes of every key, the newest first."""
        return tuple(self._keys_by_id().values())

    def encrypt(self, data: bytes, name: str) -> bytes:
        """Encrypt a small record with AES-SIV. The result is deterministic, so that all writers produce one object."""
        key_id, key = self.newest_key()
        return key_id + _record_cipher(key).encrypt(data, [name.encode()])

    def decrypt(self, body: bytes, name: str) -> bytes:
        """Decrypt and authenticate a small record that `encrypt` produced.

        Raises:
            KeyMissing: The key that encrypted the record is not configured.
            CorruptCopy: The record is damaged, or was encrypted under a different name.
        """
        try:
            return _record_cipher(self.find(body[:_ID_BYTES], name)).decrypt(body[_ID_BYTES:], [name.encode()])
        except InvalidTag, ValueError:
            raise CorruptCopy(
                "decrypt",
                name,
                "the encrypted data failed authentication, so it was damaged or changed after it was written",
                "Use another copy of this object, if you have one.",
            ) from None

    def ids(self) -> tuple[str, ...]:
        """Return the id of every key, the newest first. Ids are not secret."""
        return tuple(key_id.hex() for key_id in self._keys_by_id())

    def _keys_by_id(self) -> dict[bytes, bytes]:
        return _parse_keys(self.keys.get_secret_value())


@lru_cache
def _parse_keys(text: str) -> dict[bytes, bytes]:
    keys: dict[bytes, bytes] = {}
    for encoded_key in filter(None, (encoded_key.strip() for encoded_key in text.split(","))):
        try:
            key = b64decode(encoded_key, validate=True)
        except binascii.Error, ValueError:
            key = b""
        if len(key) != KEY_BYTES:
            hint = (
                'Check that each key was copied completely. To generate a new key, run: python -c "import base64, '
                'os; print(base64.b64encode(os.urandom(32)).decode())".'
            )
            raise SettingsError("read", "TIERING_BACKUP_KEY", "a key in this setting is not 32 bytes in base64", hint)
        keys[hashlib.sha256(b"tiering key id" + key).digest()[:_ID_BYTES]] = key
    if not keys:
        raise SettingsError(
            "read",
            "TIERING_BACKUP_KEY",
            "the setting is empty",
            "Set it to the key of your backups. For a new embedded installation, `tiering stack up` generates a key.",
        )
    return keys


def _record_cipher(key: bytes) -> AESSIV:
    return AESSIV(HKDF(SHA256(), 2 * KEY_BYTES, None, b"tiering record").derive(key))
