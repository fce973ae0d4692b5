"""Store copies of MongoDB documents that may contain secrets in the encrypted backup repository.

Their rows in the dataset `originals` contain the encrypted file's name and a keyed hash instead of the document.
"""

from __future__ import annotations

import hmac
import secrets
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property

from tiering import errors
from tiering.backup import Vault
from tiering.stores.opening import Stores
from tiering.tradingagents.originals.plan import PART_BYTES, WITHHELD, Original, VersionReference
from tiering.tradingagents.originals.stores.documents import identity_of, split_documents

PREFIX = "originals/"
TIMEOUT_SECONDS = 60
OBJECT_BYTES_MAX = PART_BYTES + (17 << 20)
"""The largest size of a file of encrypted documents: a full batch plus one document of MongoDB's maximum size."""


class ConfidentialObjects:
    """Reads and writes confidential documents in the backup repository, which is opened on first use."""

    def __init__(self, stores: Stores) -> None:
        self._stores = stores

    @cached_property
    def vault(self) -> Vault | None:
        """The encrypted backup repository, or None if no backup key is configured."""
        backups = self._stores.open_backups(TIMEOUT_SECONDS)
        return Vault(*backups) if backups else None

    @cached_property
    def _hash_key(self) -> bytes:
        return self.vault.derive_secret(b"originals") if self.vault else b""

    def version_of(self, document: bytes) -> str:
        """Return a keyed hash of a document. The key prevents anyone from guessing a password from the stored hash.

        A new backup key changes every hash, so the documents are then saved again under that key.
        """
        return hmac.digest(self._hash_key, document, "sha256")[:16].hex() if self._hash_key else WITHHELD

    def put(self, part: Iterable[Original]) -> Iterator[Original]:
        """Store documents in the encrypted backup repository, and yield references to them without their contents.

        Each person's documents go into a separate file, so that nothing refers to that file after the person is erased.
        """
        by_subject = defaultdict[str | None, list[Original]](list)
        for original in part:
            by_subject[original.ref.subject].append(original)
        for originals in by_subject.values():
            name = self.put_documents(original.document for original in originals) if self.vault else None
            yield from (Original(original.ref._replace(vault=name), b"") for original in originals)

    def put_documents(self, documents: Iterable[bytes]) -> str:
        """Store BSON documents as one new encrypted file in the backup repository, and return the file's name."""
        name = PREFIX + secrets.token_hex(16)
        self.require_vault().put(name, b"".join(documents))
        return name

    def read_object(self, name: str) -> Iterator[bytes]:
        """Return all BSON documents in an encrypted file, including those that no row refers to any longer."""
        return split_documents(self.require_vault().read(name, limit=OBJECT_BYTES_MAX))

    def read(self, refs: Iterable[VersionReference]) -> Iterator[Original]:
        """Read the given document versions from the encrypted backup repository, skipping those whose file is gone.

        Raises:
            SettingsError: The backup key is not set.
        """
        by_object = defaultdict[str, dict[str, VersionReference]](dict)
        for ref in refs:
            if ref.vault:
                by_object[ref.vault][ref.id] = ref
        for name, refs_by_id in by_object.items():
            with suppress(errors.NotFound):
                for document in self.read_object(name):
                    if match := refs_by_id.get(identity_of(document)):
                        yield Original(match, document)

    def require_vault(self) -> Vault:
        """Return the encrypted backup repository, or raise SettingsError if the backup key is not set."""
        if self.vault is None:
            hint = (
                "Set the variable to your backup key. The settings and accounts of TradingAgents-CN are stored only "
                "in the encrypted backup repository."
            )
            raise errors.SettingsError(
                "read confidential documents with", "TIERING_BACKUP_KEY", "this variable is not set", hint
            )
        return self.vault
