"""The object stores against their contract, and S3 under network faults."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import inspect
import io
import itertools
import os
import pickle
import random
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import botocore.session
import pytest
from botocore import exceptions as boto
from pydantic import SecretStr

from tests.stores.objects.contract_objects import ObjectStoreContract, fetched, put
from tests.support.directory_objects import DirectoryObjects
from tests.support.growth import calls
from tests.support.overwrite import put_new_version
from tests.support.servers.faulty_proxy import Fault, FaultyProxy, http_answer
from tiering import errors
from tiering.settings import Settings
from tiering.stores.objects.client import TIMEOUT_SECONDS
from tiering.stores.objects.errors import BY_CLASS, map_errors, translate_error
from tiering.stores.objects.listing import STATS
from tiering.stores.objects.s3 import PART_BYTES, S3Objects

# Mistakes in calls or in the configuration, which no running store can cause. A class that is new in botocore fails the
# test below until it is added here or to BY_CLASS.
BY_MISTAKE = """
AliasConflictParameterError ApiVersionNotFoundError AwsChunkedWrapperError BaseEndpointResolverError BotoCoreError
ConfigNotFound ConfigParseError DataNotFoundError EndpointProviderError EndpointResolutionError EndpointVariantError
InfiniteLoopConfigError InvalidChecksumConfigError InvalidConfigError InvalidDNSNameError InvalidDefaultsMode
InvalidEndpointConfigurationError InvalidEndpointDiscoveryConfigurationError InvalidExpressionError
InvalidHostLabelError InvalidIMDSEndpointError InvalidIMDSEndpointModeError InvalidMaxRetryAttemptsError
InvalidProxiesConfigError InvalidRegionError InvalidRetryConfigurationError InvalidRetryModeError
InvalidS3AddressingStyleError InvalidS3UsEast1RegionalEndpointConfigError InvalidSTSRegionalEndpointsConfigError
MD5UnavailableError MissingDependencyException MissingParametersError MissingServiceIdError NoRegionError
OperationNotPageableError PaginationError ParamValidationError ProfileNotFound RangeError ServiceNotInRegionError
StubAssertionError StubResponseError UnStubbedResponseError UndefinedModelAttributeError UnknownClientMethodError
UnknownCredentialError UnknownEndpointError UnknownEndpointResolutionBuiltInName UnknownFIPSEndpointError
UnknownKeyError UnknownParameterError UnknownRegionError UnknownServiceError UnknownServiceStyle
UnknownSignatureVersionError UnknownTokenProviderError UnseekableStreamError UnsupportedOutpostResourceError
UnsupportedS3AccesspointConfigurationError UnsupportedS3ArnError UnsupportedS3ConfigurationError
UnsupportedS3ControlArnError UnsupportedS3ControlConfigurationError UnsupportedServiceProtocolsError
UnsupportedSignatureVersionError ValidationError WaiterConfigError
"""


def open_bucket(settings: Settings, bucket: str) -> S3Objects:
    keys = settings.s3_access_key, settings.s3_secret_key
    objects = S3Objects(settings.s3_url, bucket, *keys, settings.s3_region)
    objects.ensure_bucket()
    return objects


@pytest.fixture(scope="module")
def bucket(settings: Settings) -> Iterator[S3Objects]:
    objects = open_bucket(settings, f"objects-{uuid.uuid4().hex[:8]}")
    yield objects
    objects.delete(found.key for found in objects.list())


class TestDirectory(ObjectStoreContract):
    @pytest.fixture
    def store(self, tmp_path: Path) -> DirectoryObjects:
        return DirectoryObjects(tmp_path / "objects")

    def test_directory_rejects_locks(self, store: DirectoryObjects) -> None:
        with pytest.raises(errors.PermanentError, match="cannot lock"):
            store.put_new("x", io.BytesIO(b""), 0, hashlib.sha256(b"").hexdigest(), locked_until=datetime.now(UTC))
        assert list(store.list()) == []
        assert not store.is_versioned()

    @pytest.mark.parametrize("key", ["", "/etc/passwd", "../up", "a//b", ".incoming/x"])
    def test_key_cannot_escape_the_directory(self, store: DirectoryObjects, key: str) -> None:
        with pytest.raises(ValueError, match="not an object key"):
            store.stat(key)


class TestS3(ObjectStoreContract):
    @pytest.fixture
    def store(self, bucket: S3Objects) -> S3Objects:
        return bucket


class TestS3InParts(ObjectStoreContract):
    """The same contract when every upload is multipart."""

    @pytest.fixture
    def store(self, bucket: S3Objects) -> S3Objects:
        return dataclasses.replace(bucket, whole_bytes_max=0)

    @pytest.mark.slow
    @pytest.mark.skip(reason="SeaweedFS 4.48 checks If-None-Match of a completion without a lock; see WHOLE_BYTES_MAX")
    def test_one_concurrent_writer_wins(self) -> None: ...


@pytest.fixture
def proxy(bucket: S3Objects) -> Iterator[FaultyProxy]:
    proxy = FaultyProxy(bucket.endpoint_url)
    yield proxy
    proxy.close()


@pytest.fixture
def shaky(bucket: S3Objects, proxy: FaultyProxy) -> S3Objects:
    """The bucket behind the proxy. Objects of two or more parts use multipart uploads."""
    return dataclasses.replace(bucket, endpoint_url=proxy.url, whole_bytes_max=2 * PART_BYTES - 1)


CUT = {"after_bytes": 1_000_000}
ANSWER_500 = {"answer": http_answer("500 Internal Server Error", "InternalError", "we are sorry")}


@pytest.mark.slow
@pytest.mark.parametrize("fault", [CUT, ANSWER_500], ids=["cut half-way", "answers 500"])
@pytest.mark.parametrize("size", [2_000_000, 2 * PART_BYTES + 5], ids=["whole", "in parts"])
def test_broken_upload_leaves_nothing_and_can_be_retried(
    bucket: S3Objects, shaky: S3Objects, proxy: FaultyProxy, fault: dict[str, int], size: int
) -> None:
    key = f"{uuid.uuid4().hex}/x"
    data = random.Random(1).randbytes(size)
    with proxy.fault(Fault("up", **fault)) as happened, pytest.raises(errors.StoreUnavailable, match=key) as caught:
        put(shaky, key, data)
    assert happened.struck
    assert caught.value.hint
    assert list(bucket.list(key)) == []
    put(shaky, key, data)
    assert fetched(bucket, key) == data
    bucket.drop_unfinished(datetime.now(UTC) + timedelta(minutes=1))
    assert fetched(bucket, key) == data


@pytest.mark.slow
@pytest.mark.parametrize("fault", [CUT, ANSWER_500], ids=["cut half-way", "answers 500"])
def test_broken_download_raises_and_can_be_retried(
    bucket: S3Objects, shaky: S3Objects, proxy: FaultyProxy, fault: dict[str, int]
) -> None:
    key = f"{uuid.uuid4().hex}/x"
    data = random.Random(2).randbytes(8_000_000)
    direction = "down" if fault is CUT else "up"
    put(bucket, key, data)
    with proxy.fault(Fault(direction, **fault)), pytest.raises(errors.StoreUnavailable, match=key):
        fetched(shaky, key)
    assert fetched(shaky, key) == data
    with shaky.open(key) as file:
        with proxy.fault(Fault(direction, **fault)), pytest.raises(errors.StoreUnavailable, match=key):
            file.read(6_000_000)
        file.seek(0)
        assert file.read() == data


def test_one_broken_response_is_retried(bucket: S3Objects, shaky: S3Objects, proxy: FaultyProxy) -> None:
    key = f"{uuid.uuid4().hex}/x"
    data = random.Random(3).randbytes(8_000_000)
    put(bucket, key, data)
    with proxy.fault(Fault("down", after_bytes=3_000_000, times=1)) as happened:
        assert fetched(shaky, key) == data
    assert happened.struck == 1
    with proxy.fault(Fault("down", after_bytes=3_000_000, times=1)) as happened, shaky.open(key) as file:
        assert file.read() == data
    assert happened.struck == 1
    with proxy.fault(Fault("up", after_bytes=3_000_000, times=1)) as happened:
        put(shaky, f"{key}2", data)
    assert happened.struck == 1
    assert fetched(bucket, f"{key}2") == data


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "family"),
    [
        (http_answer("503 Slow Down", "SlowDown", "reduce your request rate"), errors.Throttled),
        (http_answer("429 Too Many Requests"), errors.Throttled),
        (http_answer("507 Insufficient Storage"), errors.StoreFull),
        (http_answer("500 Internal Server Error", "InternalError", "no writable volumes"), errors.StoreFull),
        (http_answer("403 Forbidden", "QuotaExceeded", "bucket is over its quota"), errors.StoreFull),
        (http_answer("403 Forbidden", "AccessDenied", "no"), errors.AccessDenied),
        (http_answer("409 Conflict", "ConditionalRequestConflict", "two at once"), errors.CommitConflict),
        (http_answer("400 Bad Request", "InvalidStorageClass", "MinIO has two"), errors.Unsupported),
        (http_answer("400 Bad Request", "BadDigest", "other bytes"), errors.CorruptCopy),
    ],
)
def test_error_response_maps_to_the_right_exception(
    shaky: S3Objects, proxy: FaultyProxy, answer: bytes, family: type[errors.TieringError]
) -> None:
    with proxy.fault(Fault(answer=answer)), pytest.raises(family) as caught:
        put(shaky, f"{uuid.uuid4().hex}/x", b"data")
    assert caught.value.operation == "put"
    assert type(pickle.loads(pickle.dumps(caught.value))) is family


def test_truncated_copy_response_is_transient(bucket: S3Objects, shaky: S3Objects, proxy: FaultyProxy) -> None:
    key = f"{uuid.uuid4().hex}/x"
    put(bucket, key, b"data")
    head = bucket._head(key)
    with (
        proxy.fault(Fault(answer=http_answer("200 OK"))),
        pytest.raises(errors.StoreUnavailable),
        map_errors("copy", key),
    ):
        shaky._copy_whole(key, head, "STANDARD_IA")


@pytest.mark.slow
def test_copy_of_a_large_object_gets_a_longer_timeout(bucket, shaky, proxy) -> None:
    key = f"{uuid.uuid4().hex}/x"
    put(bucket, key, bytes(65 << 20))
    proxy.held_up[b"x-amz-copy-source"] = 6
    changed = dataclasses.replace(shaky, timeout_seconds=5).change_class(key, "STANDARD_IA", bucket.stat(key).etag)
    assert changed.storage_class == "STANDARD_IA"


@pytest.mark.slow
def test_response_cut_anywhere_is_complete_or_an_error(bucket, shaky, proxy) -> None:
    key = f"{uuid.uuid4().hex}/x"
    put(bucket, key, b"data")
    bucket.change_class(key, "GLACIER_IR", bucket.stat(key).etag)
    no_retries = dataclasses.replace(shaky, timeout_seconds=TIMEOUT_SECONDS - 1)
    for request in (lambda store: store.stat(key), lambda store: list(store.list(key))):
        right = request(bucket)
        for length in itertools.count(1, 7):
            with proxy.fault(Fault("down", after_bytes=length)), suppress(errors.StoreUnavailable):
                assert request(no_retries) == right, f"cut after {length} bytes"
                break
        assert length > 200


def test_unsupported_storage_class_has_a_hint(shaky: S3Objects, proxy: FaultyProxy) -> None:
    answer = http_answer("400 Bad Request", "InvalidStorageClass", "Invalid storage class.")
    with proxy.fault(Fault(answer=answer)), pytest.raises(errors.Unsupported, match="remove `storage` from"):
        put(shaky, f"{uuid.uuid4().hex}/x", b"data")


def test_a_forbidden_public_endpoint_names_the_internal_one(shaky: S3Objects, proxy: FaultyProxy) -> None:
    answer = http_answer("400 Bad Request", "PublicEndpointForbidden", "Use a custom domain.")
    with proxy.fault(Fault(answer=answer)), pytest.raises(errors.PermanentError, match="-internal.aliyuncs.com"):
        put(shaky, f"{uuid.uuid4().hex}/x", b"data")


def test_minio_lock_error_is_recognised(shaky, proxy) -> None:
    error = "<Key>x</Key><VersionId>1</VersionId><Code>InvalidRequest</Code><Message>Object is WORM protected</Message>"
    answer = f"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n<DeleteResult><Error>{error}</Error></DeleteResult>"
    with proxy.fault(Fault(answer=answer.encode())):
        assert shaky._try_delete_versions([("x", "1")]) == [("x", "1")]


def test_unreachable_store_is_unavailable(bucket: S3Objects) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    away = dataclasses.replace(bucket, endpoint_url=f"http://127.0.0.1:{port}")
    with pytest.raises(errors.StoreUnavailable, match=r"read the metadata of s3://.*/x: .*HINT"):
        away.stat("x")


def test_wrong_credentials_are_rejected_and_not_leaked(bucket: S3Objects) -> None:
    wrong = dataclasses.replace(bucket, secret_key=SecretStr("hunter2hunter2"))
    for attempt in (lambda: wrong.stat("x"), lambda: list(wrong.list()), lambda: put(wrong, "x", b"data")):
        with pytest.raises(errors.AccessDenied, match="TIERING_S3_SECRET_KEY") as caught:
            attempt()
        assert "hunter2" not in f"{caught.value!r} {caught.value.__cause__!r}"
    assert "hunter2" not in repr(wrong)


@pytest.mark.slow
def test_default_credential_chain_is_used_without_keys(bucket: S3Objects) -> None:
    """Runs in a subprocess, because credentials are cached for the life of a process."""
    key = f"{uuid.uuid4().hex}.txt"
    put(bucket, key, b"read with the machine's keys")
    program = f"""
from pydantic import SecretStr
from tiering.stores.objects.s3 import S3Objects
objects = S3Objects({bucket.endpoint_url!r}, {bucket.bucket!r}, SecretStr(""), SecretStr(""))
print(objects.open({key!r}).read().decode())
"""
    keys = bucket.credentials()
    given = {"AWS_ACCESS_KEY_ID": keys.access_key, "AWS_SECRET_ACCESS_KEY": keys.secret_key}
    environment = os.environ | given | {"AWS_EC2_METADATA_DISABLED": "true"}
    result = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True
    )
    assert result.stdout == "read with the machine's keys\n"


@pytest.mark.slow
def test_listing_matches_botocore_with_fewer_calls(bucket: S3Objects) -> None:
    prefix = uuid.uuid4().hex
    for name in ("a b", "a+b", "a%2Fb", "a%252Fb", "<Contents>&amp;", "行情/é", *map(str, range(60))):
        put(bucket, f"{prefix}/{name}", name.encode())
    key = bucket.access_key.get_secret_value()
    secret = bucket.secret_key.get_secret_value()
    plain = botocore.session.get_session().create_client(
        "s3", bucket.region, endpoint_url=bucket.endpoint_url, aws_access_key_id=key, aws_secret_access_key=secret
    )
    request = functools.partial(plain.list_objects_v2, Bucket=bucket.bucket, Prefix=prefix)
    theirs = [(one["Key"], one["Size"], one["ETag"].strip('"'), one["LastModified"]) for one in request()["Contents"]]
    pages = list(bucket._list_pages("list", "list_objects_v2", prefix, PaginationConfig={"PageSize": 25}))
    assert [len(page[STATS]) for page in pages] == [25, 25, 16]
    assert [dataclasses.astuple(stat)[:4] for page in pages for stat in page[STATS]] == theirs
    assert calls(lambda: list(bucket.list(prefix)), "_parse_shape") < 5 < len(theirs) < calls(request, "_parse_shape")


@pytest.mark.slow
@pytest.mark.parametrize("body", ["", "<html>Sign in</html>", "<ListBucketResult><Contents><Key>a", "<Error></Error>"])
def test_invalid_listing_is_not_treated_as_empty(shaky: S3Objects, proxy: FaultyProxy, body: str) -> None:
    no_retries = dataclasses.replace(shaky, timeout_seconds=TIMEOUT_SECONDS - 1)
    answer = f"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}".encode()
    with proxy.fault(Fault(answer=answer)), pytest.raises(errors.StoreUnavailable):
        list(no_retries.list("a"))


def test_missing_bucket_error_names_the_setting(settings: Settings) -> None:
    keys = settings.s3_access_key, settings.s3_secret_key
    with pytest.raises(errors.NotFound, match="TIERING_LAKE_BUCKET"):
        list(S3Objects(settings.s3_url, "no-such-bucket", *keys).list())


def test_fetch_detects_a_changed_byte(bucket: S3Objects) -> None:
    """The hash passed to `put_new` is returned with the object and verified."""
    key = f"{uuid.uuid4().hex}/x"
    sha256 = hashlib.sha256(b"data").hexdigest()
    bucket._client.put_object(Bucket=bucket.bucket, Key=key, Body=b"dbta", Metadata={"sha256": sha256})
    with pytest.raises(errors.CorruptCopy, match=key):
        bucket.fetch(key, io.BytesIO())


def test_incomplete_upload_is_dropped(bucket: S3Objects) -> None:
    key = f"{uuid.uuid4().hex}/x"
    upload = bucket._client.create_multipart_upload(Bucket=bucket.bucket, Key=key)["UploadId"]
    bucket._client.upload_part(Bucket=bucket.bucket, Key=key, UploadId=upload, PartNumber=1, Body=b"data")
    assert bucket.drop_unfinished(datetime.now(UTC) - timedelta(hours=1)) == 0
    assert bucket.drop_unfinished(datetime.now(UTC) + timedelta(minutes=1)) == 1


def test_upload_under_another_prefix_is_kept(bucket: S3Objects) -> None:
    ours, theirs = (f"{uuid.uuid4().hex}/" for _ in range(2))
    for prefix in (ours, theirs):
        bucket._client.create_multipart_upload(Bucket=bucket.bucket, Key=f"{prefix}x")
    later = datetime.now(UTC) + timedelta(minutes=1)
    assert bucket.drop_unfinished(later, prefix=ours) == 1
    assert bucket.drop_unfinished(later, prefix=theirs) == 1, "it was still there"


def test_every_botocore_exception_is_mapped() -> None:
    classes = [
        found
        for found in vars(boto).values()
        if inspect.isclass(found) and issubclass(found, Exception) and not issubclass(found, Warning)
        if found.__module__ == boto.__name__
    ]
    assert len(classes) > 50
    for found in classes:
        row = next((theirs for theirs, _ in BY_CLASS if issubclass(found, theirs)), None)
        is_client_error = issubclass(found, boto.ClientError)
        assert is_client_error or row is not None, f"{found.__name__}: give it a row in objects/errors.py: BY_CLASS"
        if row in (boto.BotoCoreError, boto.UndefinedModelAttributeError):
            assert found.__name__ in BY_MISTAKE.split(), f"{found.__name__}: new in botocore? Decide what it means"


def test_unknown_error_code_is_mapped_by_status() -> None:
    def mapped_class(status: int) -> type[errors.TieringError]:
        answer = {"Error": {"Code": "Strange"}, "ResponseMetadata": {"HTTPStatusCode": status}}
        return type(translate_error(boto.ClientError(answer, "GetObject"), "get", "x"))

    assert mapped_class(502) is errors.StoreUnavailable
    assert mapped_class(418) is errors.PermanentError


@pytest.mark.slow
def test_many_keys_of_a_folder_are_deleted_after_one_listing(settings: Settings) -> None:
    objects = open_bucket(settings, settings.backup_bucket)
    folder = f"many-{uuid.uuid4().hex}/"
    keys = [f"{folder}{number:03}" for number in range(100)]
    neighbour = f"{keys[50]}-kept"
    for key in [*keys, keys[0], neighbour]:
        put_new_version(objects, key, b"x")
    assert calls(lambda: objects.delete(keys), "_make_api_call") == 3, "versioning, listing, deletion"
    assert [version.key for version in objects.versions(folder)] == [neighbour]
    objects.delete([neighbour])


def test_a_resumed_fetch_does_not_join_two_versions(bucket, proxy, shaky):
    """Another program's object has no recorded hash that would reveal it."""
    address = {"Bucket": bucket.bucket, "Key": f"{uuid.uuid4().hex}/x"}
    bucket._client.put_object(**address, Body=b"a" * 3_000_000)

    class OverwritingFile(io.BytesIO):
        def write(self, chunk):
            if not self.tell():
                bucket._client.put_object(**address, Body=b"b" * 3_000_000)
            return super().write(chunk)

    cut = Fault("down", after_bytes=2_000_000, times=1)
    with proxy.fault(cut), pytest.raises(errors.StoreUnavailable, match="was replaced"):
        shaky.fetch(address["Key"], OverwritingFile())
