"""Store the lake or the backups in a container of Azure Blob Storage, behind the interface of an S3 bucket.

Only requests that work with and without a hierarchical namespace are used. Tiering sees the current blobs alone. What
the account's soft delete or versioning keeps is neither listed nor deleted, and an erasure's certificate says so.

Source: https://learn.microsoft.com/rest/api/storageservices/blob-service-rest-api
"""

from __future__ import annotations

import hashlib
import io
import itertools
import secrets
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from importlib.util import find_spec
from typing import IO, TYPE_CHECKING, Any, BinaryIO, NoReturn, Self, cast, override

from pydantic import SecretStr

from tiering import errors
from tiering.config.azure import CONNECTION_STRING, AzureLogin, parse_connection_string
from tiering.model.batching import batched
from tiering.model.buckets import AzureLocation, S3Endpoint, location_url, split_azure_location
from tiering.settings import find_azure_login
from tiering.stores.hints import DAMAGED_DATA_HINT, MOVED_LAKE_HINT, RETRY_HINT
from tiering.stores.objects.client import TEMPORARY, TIMEOUT_SECONDS, is_listed
from tiering.stores.objects.plain import PlainBucket
from tiering.stores.objects.ranges import READ_AHEAD_BYTES, RangedReader
from tiering.stores.ports import BeforeWrite, ObjectStat, ObjectVersion

if TYPE_CHECKING:
    from azure.storage.blob import BlobProperties, ContainerClient

BLOCK_BYTES = 8 << 20
"""The size of the blocks of an upload. A file of up to this size is uploaded in one request."""

_BLOCK_COUNT_MAX = 25_000  # a blob may have 50,000, and 100,000 uncommitted ones, which interrupted uploads use up
_BLOCKS_AT_ONCE = 4
_DELETES_AT_ONCE = 8
_DELETE_BATCH = 256


def open_container(location: str, connection_string: SecretStr, timeout_seconds: int = TIMEOUT_SECONDS) -> AzureObjects:
    """Return a client for a location on Azure, without making a network call.

    Raises:
        SettingsError: The extra `azure` is not installed, or the connection string is that of another account.
    """
    if not all(map(_is_installed, ("azure.storage.blob", "azure.identity"))):
        cause = "Azure Blob Storage needs the extra `azure`, which is not installed"
        hint = "Install Tiering again with that extra, or run `pip install azure-storage-blob azure-identity`."
        raise errors.SettingsError("use", location_url(location), cause, hint)
    container = AzureObjects(location, connection_string, timeout_seconds)
    container.find_login()
    return container


def _is_installed(module: str) -> bool:
    """Return whether a module is installed. `find_spec` raises if its parent package is missing."""
    with suppress(ModuleNotFoundError):
        return find_spec(module) is not None
    return False


@dataclass(frozen=True)
class AzureObjects(PlainBucket):
    """Implements the `Bucket` interface for a container, or a prefix in one. `Bucket` documents the methods.

    Attributes:
        bucket: `container@host/prefix`, which is the location's `abfss://` URL without the scheme.
        connection_string: If empty, the variables of Azure's tools apply, and then its chain of credentials.
        timeout_seconds: The read timeout. A request is attempted three times, or only once if this is below the
            default.
    """

    bucket: str
    connection_string: SecretStr
    timeout_seconds: int = TIMEOUT_SECONDS
    guard: BeforeWrite | None = field(default=None, kw_only=True, compare=False, repr=False)

    lacks = "on Azure, Tiering does not support"

    # Address

    @property
    def _address(self) -> AzureLocation:
        return split_azure_location(self.bucket)

    @property
    def is_shared(self) -> bool:
        """Whether Tiering uses only a prefix of the container."""
        return bool(self._address.prefix)

    @property
    def endpoint_url(self) -> str:
        """The usual address of the account, which identifies it even if the connection string has another."""
        return self._address.account_url

    @property
    def endpoint(self) -> S3Endpoint:
        """The account's address, with the options of a store that supports `If-None-Match`."""
        return S3Endpoint(self.endpoint_url)

    @override
    def location(self, key: str) -> str:
        """Return a blob's `abfss://` URL, which is the form that the readers of Iceberg tables understand."""
        return f"{location_url(self.bucket)}/{key}"

    def key(self, location: str) -> str:
        """Return the key in a blob's URL; NotFound if the URL is elsewhere."""
        if not location.startswith(self.location("")):
            cause = f"the object is not in the configured lake {self.location('')}"
            raise errors.NotFound("locate", location, cause, MOVED_LAKE_HINT)
        return location.removeprefix(self.location(""))

    def with_name(self, bucket: str) -> Self:
        """Return a client for another location in the same account."""
        return replace(self, bucket=bucket)

    def with_guard(self, guard: BeforeWrite | None) -> Self:
        """Return a copy of this client that calls `guard` before each write."""
        return replace(self, guard=guard)

    def with_timeout(self, seconds: int) -> Self:
        """Return the same container with another read timeout."""
        return replace(self, timeout_seconds=seconds)

    def find_login(self) -> AzureLogin:
        """Return the account's current credentials. They are never those of another account."""
        account = self._address.account
        text = self.connection_string.get_secret_value()
        try:
            login = parse_connection_string(text) if text else find_azure_login(account)
        except ValueError as exc:
            name = "the connection string" if text else CONNECTION_STRING
            raise errors.SettingsError("read", name, str(exc), "Copy it from the account's access keys.") from None
        if login.account != account:
            cause = f"the connection string is that of the storage account {login.account}, not of {account}"
            hint = (
                "Correct the address or TIERING_AZURE_CONNECTION_STRING. For backups in another account, set "
                f"TIERING_BACKUP_AZURE_CONNECTION_STRING; to use this machine's identity, to AccountName={account}."
            )
            raise errors.SettingsError("use", self.location(""), cause, hint)
        return login

    @property
    def _client(self) -> ContainerClient:
        from tiering.stores.objects.azure_connection import make_client

        attempts = 3 if self.timeout_seconds >= TIMEOUT_SECONDS else 1
        login = self.find_login()
        return make_client(login, self.endpoint_url, self._address.container, self.timeout_seconds, attempts)

    def _blob(self, key: str) -> Any:
        return self._client.get_blob_client(self._address.prefix + key)

    def _map_errors(self, operation: str, key: str) -> AbstractContextManager[None]:
        from tiering.stores.objects.azure_connection import map_errors

        # An upload's condition is that the blob is absent, and a download's that it has not been replaced meanwhile.
        on_condition = errors.AlreadyExists if operation == "put" else errors.StoreUnavailable
        return map_errors(operation, self.location(key), on_condition)

    def _before_write(self, *, is_deletion: bool) -> None:
        if self.guard:
            self.guard(is_deletion)

    # The container

    def require_bucket(self) -> None:
        """Raise NotFound if the container does not exist. A SAS token for one container may list, but not inspect."""
        with self._map_errors("inspect", ""):
            next(self._client.list_blobs(self._address.prefix + TEMPORARY, results_per_page=1).by_page(), None)

    def ensure_bucket(self, *, versioned: bool = False, lockable: bool = False) -> None:  # noqa: ARG002
        """Create the container if it does not exist. It is private."""
        if not self.describe_bucket()[0]:
            with suppress(errors.NotFound):  # the guard reports a missing container after it has checked the owner
                self._before_write(is_deletion=False)
            with suppress(errors.AlreadyExists), self._map_errors("create the container of", ""):
                self._client.create_container()

    def describe_bucket(self) -> tuple[bool, bool, str]:
        """Return whether the container exists. Its versioning and its retention are not known."""
        with suppress(errors.NotFound):
            self.require_bucket()
            return True, False, ""
        return False, False, ""

    # Writing

    @override
    def put_new(
        self,
        key: str,
        file: IO[bytes],
        size: int,
        sha256: str,
        *,
        locked_until: datetime | None = None,
        storage_class: str | None = None,
    ) -> None:
        if locked_until:
            self._refuse("put", key, "Object Lock")
        if storage_class not in (None, "STANDARD"):
            self._refuse("put", key, "storage classes")
        self._put(key, file, size, sha256, {"if_none_match": "*"})

    def put_intact(
        self, key: str, file: IO[bytes], size: int, sha256: str, attributes: Mapping[str, str] | None  # noqa: ARG002
    ) -> None:  # fmt: skip
        """Write an object's known-good bytes, atomically replacing a damaged blob if there is one."""
        self._put(key, file, size, sha256, {})

    def _put(self, key: str, file: IO[bytes], size: int, sha256: str, condition: dict[str, str]) -> None:
        """Upload a file. Azure verifies only the MD5 of each request, so the SHA-256 is checked before the commit."""
        self._before_write(is_deletion=False)
        file.seek(0)
        options = {"metadata": {"sha256": sha256}, "validate_content": True, **condition}
        if size <= BLOCK_BYTES:
            data = file.read(size + 1)
            if (len(data), hashlib.sha256(data).hexdigest()) != (size, sha256):
                self._reject_file(key)
            with self._map_errors("put", key):
                self._blob(key).upload_blob(data, overwrite=True, **options)
            return
        block_ids = self._stage_blocks(key, file, size, sha256)
        # The upload may have taken long enough for another database to become the owner.
        self._before_write(is_deletion=False)
        try:
            with self._map_errors("put", key):
                self._blob(key).commit_block_list(block_ids, **options)
        except errors.CommitConflict as exc:
            if condition and any(self.versions_of(key)):
                raise errors.AlreadyExists("put", self.location(key), "another writer has created the blob") from exc
            raise

    def _stage_blocks(self, key: str, file: IO[bytes], size: int, sha256: str) -> tuple[str, ...]:
        """Upload a file as uncommitted blocks, with bounded read-ahead, and return their IDs."""
        block_bytes = max(BLOCK_BYTES, -(-size // _BLOCK_COUNT_MAX))
        # All writers of a blob share its uncommitted blocks. With equal IDs, one could commit the other's bytes.
        upload_id = secrets.token_hex(12)
        block_ids = []
        digest = hashlib.sha256()
        pending: set[Future[None]] = set()
        with ThreadPoolExecutor(_BLOCKS_AT_ONCE, "azure-block") as senders:
            for number in itertools.count():
                if not (data := file.read(block_bytes)):
                    break
                digest.update(data)
                block_ids.append(f"{upload_id}{number:06d}")  # Azure requires IDs of equal length
                pending.add(senders.submit(self._stage_block, key, block_ids[-1], data))
                if len(pending) >= _BLOCKS_AT_ONCE:
                    finished, pending = wait(pending, return_when=FIRST_COMPLETED)
                    for future in finished:
                        future.result()
            for future in pending:
                future.result()
        if (file.tell(), digest.hexdigest()) != (size, sha256):
            self._reject_file(key)
        return tuple(block_ids)

    def _stage_block(self, key: str, block_id: str, data: bytes) -> None:
        with self._map_errors("put", key):
            self._blob(key).stage_block(block_id, data, validate_content=True)

    def _reject_file(self, key: str) -> NoReturn:
        cause = "the local file does not have the expected hash and size"
        hint = "Check that nothing changes the file during the upload, and try again."
        raise errors.CorruptCopy("put", self.location(key), cause, hint)

    @override
    def delete(self, keys: Iterable[str]) -> None:
        """Delete blobs and their snapshots, one request each: a batch needs a SAS token with further rights."""
        refusals: list[errors.ObjectLocked] = []
        with ThreadPoolExecutor(_DELETES_AT_ONCE, "azure-delete") as pool:
            for batch in batched(keys, _DELETE_BATCH):
                self._before_write(is_deletion=True)
                refusals += filter(None, pool.map(self._delete_blob, batch))
        # Refusals are raised last, so that one locked blob does not keep the others from being deleted.
        if refusals:
            raise refusals[0]

    def _delete_blob(self, key: str) -> errors.ObjectLocked | None:
        from azure.core.exceptions import HttpResponseError

        try:
            with self._map_errors("delete", key):
                try:
                    self._blob(key).delete_blob()
                except HttpResponseError as exc:
                    # The option is sent only when it is needed, because a hierarchical namespace may lack snapshots.
                    if getattr(exc, "error_code", "") != "SnapshotsPresent":
                        raise
                    self._blob(key).delete_blob(delete_snapshots="include")
        except errors.ObjectLocked as exc:
            return exc
        except errors.NotFound as exc:
            if "ContainerNotFound" in exc.cause:
                raise
        return None

    @override
    def drop_unfinished(self, older_than: datetime, *, prefix: str = "") -> int:
        """Return 0. Azure discards uncommitted blocks after a week, and deleting them could race with their commit."""
        return 0

    # Reading

    @override
    def stat(self, key: str) -> ObjectStat:
        with self._map_errors("stat", key):
            return _to_object_stat(key, self._blob(key).get_blob_properties())

    @override
    def open(self, key: str) -> BinaryIO:
        reader = RangedReader(self.stat(key).size, partial(self._fill, key))
        return cast(BinaryIO, io.BufferedReader(reader, READ_AHEAD_BYTES))

    def _fill(self, key: str, view: memoryview, begin: int) -> None:
        view[:] = self.read_range(key, begin, begin + len(view))

    def read_range(self, key: str, begin: int, end: int) -> bytes:
        """Read the bytes from offset `begin` up to, but not including, `end`. The range must lie within the blob."""
        if end <= begin:
            return b""
        with self._map_errors("read", key):
            data: bytes = self._blob(key).download_blob(begin, end - begin).readall()
        if len(data) != end - begin:
            cause = f"Azure sent {len(data)} bytes instead of {end - begin}"
            raise errors.StoreUnavailable("read", self.location(key), cause, RETRY_HINT)
        return data

    @override
    def fetch(self, key: str, file: IO[bytes], version_id: str = "") -> None:
        sha256, expected = self._download(key, file)
        if expected and sha256 != expected:  # blobs that other programs wrote have no recorded hash
            cause = f"the downloaded object's sha256 is {sha256}, but {expected} was recorded at upload"
            raise errors.CorruptCopy("fetch", self.location(key), cause, DAMAGED_DATA_HINT)

    @override
    def digest(self, key: str) -> str:
        return self._download(key, None)[0]

    def _download(self, key: str, file: IO[bytes] | None) -> tuple[str, str]:
        """Download a blob, a block at a time. Return the SHA-256 of its bytes, and the one recorded at upload."""
        digest = hashlib.sha256()
        with self._map_errors("fetch", key):
            download = self._blob(key).download_blob()
            chunks = download.chunks()
        while True:
            with self._map_errors("fetch", key):  # each chunk counts as progress
                chunk = next(chunks, None)
            if chunk is None:
                return digest.hexdigest(), _to_object_stat(key, download.properties).sha256
            digest.update(chunk)
            if file is not None:
                file.write(chunk)

    @override
    def list(self, prefix: str = "", *, after: str = "") -> Iterator[ObjectStat]:
        """Yield the blobs under a prefix. A hierarchical namespace lists them by directory, as SeaweedFS does."""
        root = self._address.prefix
        start: dict[str, Any] = {"start_from": root + after} if after > prefix else {}
        with self._map_errors("list", prefix):
            pages = self._client.list_blobs(root + prefix, include="metadata", **start).by_page()
        while True:
            with self._map_errors("list", prefix):
                page = next(pages, None)
            if page is None:  # only the lack of a marker ends a listing: a page can be empty
                return
            for blob in page:
                key = blob.name.removeprefix(root)
                # `start_from` is inclusive, and Azurite ignores it.
                if key > after and is_listed(key, prefix) and not _is_folder(blob):
                    yield _to_object_stat(key, blob)

    @override
    def is_versioned(self) -> bool:
        return False

    @override
    def versions(self, prefix: str = "") -> Iterator[ObjectVersion]:
        for stat in self.list(prefix):
            yield ObjectVersion(stat.key, "", stat.size, True, False, stat.modified_at, stat.etag)

    @override
    def locked_until(self, key: str, version_id: str = "") -> datetime | None:
        self.stat(key)
        return None

    @override
    def source_version(self, key: str, version_id: str) -> str:
        self.stat(key)
        return ""


def _metadata(blob: BlobProperties) -> dict[str, str]:
    return {name.lower(): value for name, value in (blob.metadata or {}).items()}


def _is_folder(blob: BlobProperties) -> bool:
    """Return whether a blob stands for a directory. A hierarchical namespace lists one for each."""
    return _metadata(blob).get("hdi_isfolder", "").lower() == "true"


def _to_object_stat(key: str, blob: BlobProperties) -> ObjectStat:
    return ObjectStat(key, blob.size, blob.etag.strip('"'), blob.last_modified, _metadata(blob).get("sha256", ""))
