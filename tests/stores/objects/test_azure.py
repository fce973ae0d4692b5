"""The adapter for Azure Blob Storage on Azurite: the contract, blocks, pages, credentials and failures.

Azurite cannot throttle, archive or lock, so a proxy gives the answers of Azure's list of error codes.
"""

import hashlib
import io
import json
import logging
import multiprocessing
import os
import random
import secrets
import subprocess
import sys
import threading
import time
import traceback
from base64 import urlsafe_b64encode
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from azure.storage.blob import generate_container_sas
from pydantic import SecretStr

from tests.stores.objects.contract_objects import ObjectStoreContract, fetched, put
from tests.stores.objects.plain_calls import DATA, KEY, NEEDS_S3, SHA256
from tests.support.seeds import choose_seed
from tests.support.servers.azurite import ACCOUNT, run_azurite
from tests.support.servers.faulty_proxy import Fault, FaultyProxy
from tiering import errors
from tiering.embedded.certificates import make_certificate
from tiering.stores.objects.azure import BLOCK_BYTES, open_container
from tiering.stores.objects.probe import probe_bucket
from tiering.stores.ports import Bucket

pytestmark = pytest.mark.slow

ROUND_TRIP = """
import sys
from pydantic import SecretStr
from tests.stores.objects.contract_objects import fetched, put
from tiering.stores.objects.azure import open_container
store = open_container(sys.argv[1], SecretStr(sys.argv[2]))
store.ensure_bucket()
put(store, "x", b"data")
assert fetched(store, "x") == b"data"
"""


@pytest.fixture
def container():
    return f"test-{secrets.token_hex(6)}"


@pytest.fixture
def store(azurite, container):
    store = azurite.open(f"{container}/team/lake")
    store.ensure_bucket()
    return store


@pytest.fixture
def proxy(azurite):
    with closing(FaultyProxy(azurite.url)) as proxy:
        yield proxy


@pytest.fixture
def distant(azurite, store, container, proxy):
    """The same store, behind the proxy."""
    return azurite.through(proxy).open(f"{container}/team/lake")


@pytest.fixture
def large():
    return random.Random(choose_seed()).randbytes(2 * BLOCK_BYTES + 1)


def refusal(status, code):
    body = f'<?xml version="1.0" encoding="utf-8"?><Error><Code>{code}</Code><Message>Refused</Message></Error>'
    headers = f"x-ms-error-code: {code}\r\nContent-Type: application/xml\r\nContent-Length: {len(body)}"
    return f"HTTP/1.1 {status} Refused\r\n{headers}\r\nConnection: close\r\n\r\n{body}".encode()


class TestContract(ObjectStoreContract):
    pass


def test_it_is_a_bucket_that_passes_the_probe_and_logs_no_requests(store, caplog):
    caplog.set_level(logging.INFO)
    assert isinstance(store, Bucket)
    probe_bucket(store)
    assert caplog.records == []


@pytest.mark.parametrize("call", NEEDS_S3)
def test_what_needs_s3_is_refused(store, call):
    put(store, KEY, DATA)
    with pytest.raises(errors.Unsupported, match="on Azure, Tiering does not support"):
        NEEDS_S3[call](store)
    assert [found.key for found in store.list()] == [KEY]


def test_awkward_names_stay_inside_the_prefix_and_folders_are_no_objects(azurite, store, container):
    theirs = azurite.container(container)
    theirs.upload_blob("team/lake2/report", b"a neighbour's")
    theirs.upload_blob("team/lake/day=1", b"", metadata={"hdi_isfolder": "true"})  # as a hierarchical namespace has
    keys = sorted(["day=1/a b+c", "day=1/100%25", "day=1/冷?#&"])
    for key in keys:
        put(store, key, key.encode())
    assert [found.key for found in store.list()] == keys
    assert [theirs.download_blob(f"team/lake/{key}").readall().decode() for key in keys] == keys
    theirs.get_blob_client(f"team/lake/{keys[0]}").create_snapshot()
    store.delete(keys)
    assert [blob.name for blob in theirs.list_blobs(include="snapshots")] == ["team/lake/day=1", "team/lake2/report"]


def test_a_listing_continues_after_an_empty_page(store, distant, proxy):
    for key in "abc":
        put(store, key, DATA)
    page = "<EnumerationResults><Blobs/><NextMarker>team/lake/a</NextMarker></EnumerationResults>"
    headers = f"Content-Type: application/xml\r\nContent-Length: {len(page)}\r\nConnection: close"
    with proxy.fault(Fault(answer=f"HTTP/1.1 200 OK\r\n{headers}\r\n\r\n{page}".encode(), times=1)):
        assert [found.key for found in distant.list()] == ["b", "c"]


def test_a_file_of_several_blocks_is_written_once_and_only_with_its_hash(azurite, store, container, large):
    with pytest.raises(errors.CorruptCopy):
        store.put_new("x", io.BytesIO(large), len(large), SHA256)
    assert list(store.list()) == []
    put(store, "x", large)
    with pytest.raises(errors.AlreadyExists):
        put(store, "x", large[::-1])
    assert fetched(store, "x") == azurite.container(container).download_blob("team/lake/x").readall() == large
    assert store.read_range("x", 5, BLOCK_BYTES + 9) == large[5 : BLOCK_BYTES + 9]


def test_a_writer_that_is_overtaken_before_its_commit_changes_nothing(store, distant, proxy, large):
    proxy.before[b"comp=blocklist"] = lambda: put(store, "x", large[::-1])
    with pytest.raises(errors.AlreadyExists):
        put(distant, "x", large)
    assert fetched(store, "x") == large[::-1]


def test_damage_is_noticed_and_repaired(azurite, store, container):
    put(store, "x", DATA)
    azurite.container(container).upload_blob("team/lake/x", b"dat4", overwrite=True, metadata={"sha256": SHA256})
    with pytest.raises(errors.CorruptCopy):
        fetched(store, "x")
    assert store.digest("x") == hashlib.sha256(b"dat4").hexdigest()
    store.put_intact("x", io.BytesIO(DATA), 4, SHA256, None)
    assert fetched(store, "x") == DATA


def test_a_missing_container_is_never_an_empty_one(azurite, container):
    store = azurite.open(container)
    for call in (store.require_bucket, lambda: list(store.list()), lambda: store.delete(["x"])):
        with pytest.raises(errors.NotFound, match="Create the container"):
            call()


@pytest.mark.parametrize("direction", ["up", "down"])
def test_a_broken_connection_is_retried_or_is_a_transient_error(distant, proxy, large, direction):
    with proxy.fault(Fault(direction, after_bytes=3_000_000, times=1)) as fault:
        put(distant, "x", large)
        assert fetched(distant, "x") == large
    assert fault.struck == 1
    with proxy.fault(Fault(direction, after_bytes=50)), pytest.raises(errors.StoreUnavailable):
        distant.with_timeout(5).read_range("x", 0, 1000)


def test_an_answer_that_ends_within_its_headers_is_not_believed(distant, proxy):
    put(distant, "x", DATA)
    impatient = distant.with_timeout(5)
    for cut in range(0, 250, 7):
        for call in (lambda: impatient.stat("x"), lambda: list(impatient.list()), lambda: fetched(impatient, "x")):
            with proxy.fault(Fault("down", after_bytes=cut)), pytest.raises(errors.StoreUnavailable):
                call()


def test_throttling_is_retried(distant, proxy):
    with proxy.fault(Fault(answer=refusal(503, "ServerBusy"), times=1)) as fault:
        distant.require_bucket()
    assert fault.struck == 1


@pytest.mark.parametrize(
    ("status", "code", "family"),
    [
        (503, "ServerBusy", errors.Throttled),
        (500, "OperationTimedOut", errors.StoreUnavailable),
        (403, "AuthorizationPermissionMismatch", errors.AccessDenied),
        (409, "BlobImmutableDueToPolicy", errors.ObjectLocked),
        (409, "BlobImmutableDueToLegalHold", errors.ObjectLocked),
        (409, "BlobArchived", errors.InDeepArchive),
        (412, "LeaseIdMissing", errors.PermanentError),
    ],
)
def test_each_refusal_has_its_kind_of_error(store, distant, proxy, status, code, family):
    put(store, "x", DATA)
    with proxy.fault(Fault(answer=refusal(status, code), times=1)), pytest.raises(family, match=code) as caught:
        distant.with_timeout(5).delete(["x"])
    assert type(caught.value) is family
    assert fetched(store, "x") == DATA


def test_a_forked_process_shares_no_connection(store):
    for name in ("parent", "child"):
        put(store, name, name.encode() * 1000)

    def read(name):
        assert all(fetched(store, name) == name.encode() * 1000 for _ in range(40))

    parents_client = store._client

    def read_in_child():
        assert store._client is not parents_client
        read("child")

    child = multiprocessing.get_context("fork").Process(target=read_in_child)
    child.start()
    read("parent")
    child.join()
    assert child.exitcode == 0


def test_a_token_for_one_container_is_enough_and_is_never_shown(azurite, store, container, large):
    def open_with(permission, url=azurite.url):
        expiry = datetime.now(UTC) + timedelta(days=1)
        token = generate_container_sas(ACCOUNT, container, azurite.key, permission=permission, expiry=expiry)
        login = SecretStr(f"BlobEndpoint={url}/{ACCOUNT};SharedAccessSignature={token}")
        return open_container(store.bucket, login, 5), token.rpartition("sig=")[2][:8]

    writer, _ = open_with("rcwdl")
    writer.ensure_bucket()
    probe_bucket(writer)
    put(writer, "x", large)
    for limited, signature in (open_with("rl"), open_with("rcwdl", "http://127.0.0.1:1")):
        with pytest.raises((errors.AccessDenied, errors.StoreUnavailable)) as caught:
            put(limited, "y", DATA)
        assert signature not in "".join(traceback.format_exception(caught.value)) + repr(limited)


@pytest.mark.parametrize("key", ["d3Jvbmc=", "not base64"])
def test_a_wrong_key_names_its_setting(azurite, store, container, key):
    with pytest.raises(errors.AccessDenied, match="TIERING_AZURE_CONNECTION_STRING"):
        replace(azurite, key=key).open(container).require_bucket()


def test_azures_own_variable_is_used_only_for_its_account(azurite, store, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", azurite.login)
    put(open_container(store.bucket, SecretStr("")), "x", DATA)
    assert fetched(store, "x") == DATA
    elsewhere = store.bucket.replace(ACCOUNT, "other")
    assert open_container(elsewhere, SecretStr("")).find_login().key == ""
    with pytest.raises(errors.SettingsError, match="that of the storage account acme, not of other"):
        open_container(elsewhere, SecretStr(azurite.login))


def test_a_managed_identity_signs_the_requests(store, tmp_path):
    """App Service names its identity server in a variable, so a local one can stand in for it."""
    now = int(time.time())
    claims = {"aud": "https://storage.azure.com", "iss": "https://sts.windows.net/x/", "iat": now, "nbf": now - 60}
    parts = [{"alg": "HS256", "typ": "JWT"}, claims | {"exp": now + 86_400}, "signature"]
    token = ".".join(urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") for part in parts)
    asked = []

    class Identity(BaseHTTPRequestHandler):
        def do_GET(self):
            asked.append(self.path)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"access_token": token, "expires_on": now + 86_400}).encode())

    for name, text in zip(("cert.pem", "key.pem"), make_certificate("Private CA"), strict=True):
        (tmp_path / name).write_text(text)
    options = ("--oauth", "basic", "--cert", tmp_path / "cert.pem", "--key", tmp_path / "key.pem")
    with run_azurite(*options) as azurite, HTTPServer(("127.0.0.1", 0), Identity) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        variables = os.environ | {
            "AZURE_TOKEN_CREDENTIALS": "ManagedIdentityCredential",
            "IDENTITY_ENDPOINT": f"http://127.0.0.1:{server.server_port}/token",
            "IDENTITY_HEADER": "local",
            "REQUESTS_CA_BUNDLE": str(tmp_path / "cert.pem"),
        }
        login = f"BlobEndpoint={azurite.url}/{ACCOUNT}"
        try:
            subprocess.run([sys.executable, "-c", ROUND_TRIP, store.bucket, login], env=variables, check=True)
        finally:
            server.shutdown()
    assert len(asked) == 1
    assert "storage.azure.com" in asked[0]


def test_without_any_credentials_the_error_says_where_to_get_them(store):
    anonymous = open_container(store.bucket, SecretStr(f"BlobEndpoint=https://127.0.0.1:1/{ACCOUNT}"), 5)
    with pytest.raises(errors.StoreUnavailable, match="Set TIERING_AZURE_CONNECTION_STRING, run `az login`"):
        anonymous.require_bucket()
