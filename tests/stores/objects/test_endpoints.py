"""One URL configures every S3 client: its options, a path, credentials that expire, and `Retry-After`."""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import secrets
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import SecretStr, ValidationError

from tests.stores.objects.buckets import made, on_seaweed
from tests.stores.objects.contract_objects import put
from tests.stores.objects.tutorial import Tutorial
from tests.support.servers.http_proxy import Answer, http_proxy
from tests.support.servers.s3_providers import error, forward_signed
from tiering import errors
from tiering.context import load_policies
from tiering.model.buckets import S3Endpoint, normalize_location, parse_endpoint, split_location
from tiering.query.stores import duck
from tiering.settings import RegionSettings
from tiering.stores.ledger.object_checks import LiveObject
from tiering.stores.objects.dialects import parse_retry_after
from tiering.stores.opening import open_stores

NOW = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        *(("lake_bucket", text) for text in ("s3://a/b", "/a", "a//b", "a/../b", "a/year=1", "a/*", "a/b c")),
        *(("s3_url", f"https://s3.test?{text}") for text in ("x=1", "checksum", "checksum=md5&checksum=md5")),
        ("s3_url", "https://s3.test?sse=AES256&kms_key=key"),
        ("s3_url", "http://s3.test?ca_file=/ca.pem"),
        ("s3_url", "https://127.0.0.1?addressing=virtual"),
        ("backup_s3_url", "https://s3.test/path?addressing=virtual"),
    ],
)
def test_malformed_setting_is_refused(setting, value):
    with pytest.raises(ValidationError, match=setting):
        RegionSettings(_env_file=None, **{setting: value})


def test_host_implies_options_that_the_url_overrides():
    url = "https://cos.ap-beijing.myqcloud.com"  # only parsed
    assert parse_endpoint(f"{url}/?addressing=path") == S3Endpoint(url, "path", "x-cos-forbid-overwrite", "md5")
    assert parse_endpoint("https://notmyqcloud.com").addressing == "path"


@given(st.text() | st.text("ab./=&?"))
def test_any_text_is_parsed_exactly_or_refused(text):
    assert parse_endpoint(f"https://s3.test?ca_file=/{quote(text)}").ca_file == f"/{text}"
    assert (parse_retry_after(text, NOW) or 0) >= 0
    with suppress(ValueError):
        name, prefix = split_location(normalize_location(text))
        assert f"{name}/{prefix}" in (text, f"{text}/")
        assert not {"", ".", ".."} & set(prefix.split("/")[:-1])


def test_retry_after_is_seconds_or_a_date():
    assert [parse_retry_after(text, NOW) for text in ("7", "Thu, 01 Jan 2026 00:00:09 GMT", "-1")] == [7, 9, None]


@pytest.mark.parametrize(
    ("status", "seconds", "attempts", "family"),
    [(429, "0", 3, errors.Throttled), (503, "600", 1, errors.Throttled), (501, "0", 1, errors.Unsupported)],
)
def test_request_is_repeated_only_as_the_store_says(settings, status, seconds, attempts, family):
    requests = []
    answer = error(status, "Busy", "its own reason", **{"Retry-After": seconds})
    with (
        http_proxy(settings.s3_url, lambda request: requests.append(request) or answer) as url,
        pytest.raises(family, match=f"its own reason .Retry-After: {seconds}"),
    ):
        put(replace(on_seaweed(settings), endpoint_url=url), "key", b"data")
    assert len(requests) == attempts


@pytest.mark.slow
def test_endpoint_with_a_path(fresh_settings, tmp_path):
    def answer(request):
        if not request.path.startswith("/storage/s3/"):
            return error(400, "WrongPath")
        return forward_signed(replace(request, path=request.path.removeprefix("/storage/s3")), fresh_settings)

    with http_proxy(fresh_settings.s3_url, answer) as url:
        Tutorial(fresh_settings, tmp_path, s3_url=f"{url}/storage/s3/").tier()


@pytest.fixture
def expiring_url(settings, tmp_path, monkeypatch):
    """A store whose keys expire after 12 requests, and a profile that gets a new one after 6."""
    file = tmp_path / "credentials.json"
    uses = {}

    def issue():
        key, expires_at = secrets.token_hex(8), datetime.now(UTC) + timedelta(minutes=9)  # due for renewal at once
        keys = {"AccessKeyId": key, "SecretAccessKey": key, "SessionToken": key}
        (tmp_path / key).write_text(json.dumps({"Version": 1, "Expiration": expires_at.isoformat(), **keys}))
        (tmp_path / key).replace(file)

    def answer(request):
        key = re.search(r"Credential=(\w+)", request.headers["authorization"])[1]
        count = uses[key] = uses.get(key, 0) + 1
        if count == 6:
            issue()
        return error(400, "ExpiredToken") if count > 12 else forward_signed(request, settings)

    issue()
    (tmp_path / "config").write_text(f"[profile expiring]\ncredential_process = cat {file}\n")
    variables = {"CONFIG_FILE": tmp_path / "config", "SHARED_CREDENTIALS_FILE": tmp_path / "none", "ACCESS_KEY_ID": ""}
    for name, value in (variables | {"PROFILE": "expiring", "EC2_METADATA_DISABLED": "true"}).items():
        monkeypatch.setenv(f"AWS_{name}", str(value))
    with http_proxy(settings.s3_url, answer) as url:
        yield url


def chain_keys():
    """Return keys that select the credential chain. A process caches its result by the secret."""
    return {"access_key": SecretStr(""), "secret_key": SecretStr(secrets.token_hex(8))}


def test_a_credential_process_that_fails_once_is_a_transient_error(settings, expiring_url, tmp_path):
    bucket = replace(made(on_seaweed(settings)), endpoint_url=expiring_url, **chain_keys())
    for key in ("first lookup", "renewal"):
        hidden = (tmp_path / "credentials.json").rename(tmp_path / "hidden")
        with pytest.raises(errors.TransientError, match="role's or profile's credentials"):
            put(bucket, key, b"data")
        hidden.rename(tmp_path / "credentials.json")
        put(bucket, key, b"data")


@pytest.fixture
def aws_variables(tmp_path, monkeypatch):
    """Return a function that sets AWS_* variables. Without them, botocore finds no credentials and asks no server."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("no_proxy", "127.0.0.1")

    def set_variables(**values):
        for name, value in (values | {"EC2_METADATA_DISABLED": "true"}).items():
            monkeypatch.setenv(f"AWS_{name}", str(value))

    return set_variables


def test_a_changed_credentials_file_is_read_again(settings, tmp_path, aws_variables):
    file = tmp_path / "credentials"
    aws_variables(SHARED_CREDENTIALS_FILE=file)
    bucket = replace(on_seaweed(settings), **chain_keys())
    for key in ("first", "other"):
        file.write_text(f"[default]\naws_access_key_id = {key}\naws_secret_access_key = s\naws_session_token = t\n")
        assert bucket.credentials().access_key == key
    file.write_text("[default]\naws_access_key_id = half")
    assert bucket.credentials().access_key == "other"


@pytest.mark.parametrize(
    ("status", "code", "kind"),
    [
        (400, "InvalidIdentityToken", errors.TransientError),
        (400, "ExpiredTokenException", errors.TransientError),
        (403, "AccessDenied", errors.AccessDenied),
    ],
)
def test_a_failed_renewal_of_a_web_identity_is_named_and_retried(settings, tmp_path, aws_variables, status, code, kind):
    (tmp_path / "token").write_text("token")
    body = f"<ErrorResponse><Error><Code>{code}</Code><Message>no</Message></Error></ErrorResponse>"
    with http_proxy(settings.s3_url, lambda _: Answer(status, body.encode())) as url:
        role = "arn:aws:iam::111122223333:role/tiering"
        aws_variables(ROLE_ARN=role, WEB_IDENTITY_TOKEN_FILE=tmp_path / "token", ENDPOINT_URL_STS=url, MAX_ATTEMPTS=1)
        with pytest.raises(kind, match="role's or profile's credentials"):
            replace(on_seaweed(settings), **chain_keys()).credentials()


def test_a_missing_sso_login_is_named(settings, tmp_path, aws_variables):
    profile = "sso_start_url = http://127.0.0.1:1\nsso_region = eu-west-1\nsso_account_id = 1\nsso_role_name = r"
    (tmp_path / "config").write_text(f"[default]\n{profile}\n")
    aws_variables(CONFIG_FILE=tmp_path / "config", ENDPOINT_URL="http://127.0.0.1:1")
    with pytest.raises(errors.AccessDenied, match="aws sso login"):
        replace(on_seaweed(settings), **chain_keys()).credentials()


def test_an_instance_role_is_asked_for_again(settings, tmp_path, monkeypatch):
    keys = {"AccessKeyId": "of-the-role", "SecretAccessKey": "s", "Token": "t", "Expiration": "9000-01-01T00:00:00Z"}
    failures = [Answer(503) for _ in range(5)]

    def answer(request):
        if request.path.endswith("/name"):
            return failures.pop() if failures else Answer(200, json.dumps(keys).encode())
        return Answer(200, b"name")

    bucket = replace(on_seaweed(settings), **chain_keys())
    with http_proxy(settings.s3_url, answer) as url:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        monkeypatch.setenv("HOME", str(tmp_path))
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", url)
        with pytest.raises(errors.TransientError):
            bucket.credentials()
        assert bucket.credentials().access_key == "of-the-role"


@pytest.mark.slow
def test_tutorial_in_a_bucket_that_demands_a_kms_key(fresh_settings, tmp_path):
    key = "arn:aws:kms:us-east-1:111122223333:key/ours"

    def answer(request):
        given = [request.headers.pop(f"x-amz-server-side-encryption{end}", "") for end in ("", "-aws-kms-key-id")]
        is_upload = re.fullmatch(r"PUT /[^/]+/[^?]+|POST .*\?uploads", f"{request.method} {request.path}")
        if given != (["aws:kms", key] if is_upload else ["", ""]):
            return error(403, "AccessDenied")
        return forward_signed(request, fresh_settings)

    with http_proxy(fresh_settings.s3_url, answer) as url:
        Tutorial(fresh_settings, tmp_path, s3_url=f"{url}?sse=aws:kms&kms_key={key}").tier()


@pytest.mark.slow
def test_one_statement_outlives_its_credentials(settings, expiring_url):
    bucket = made(on_seaweed(settings))
    file = io.BytesIO()
    count = 400_000
    pq.write_table(pa.table({"n": range(count)}), file, row_group_size=10_000)
    put(bucket, "rows.parquet", file.getvalue())
    files = [bucket.location("rows.parquet"), bucket.location("gone.parquet")]
    sha256 = hashlib.sha256(file.getvalue()).hexdigest()
    with open_stores(settings, load_policies(settings.policies)) as stores, duck.duckdb_connection() as engine:
        expiring = replace(stores, objects=replace(bucket, endpoint_url=expiring_url, **chain_keys()))
        duck.add_lake_files(engine, expiring, [LiveObject("rows", None, url, file.tell(), sha256) for url in files])
        duck.allow_files(engine, files)
        duck.lock_down(engine)
        statement = "SELECT sum(n) FROM read_parquet($1)"
        assert engine.execute(statement, files[:1]).fetchall() == [(sum(range(count)),)]
        with pytest.raises(errors.StoreUnavailable, match="404"), duck.map_errors("read", "rows"):
            engine.execute(statement, files[1:])
        with pytest.raises(errors.PermanentError, match="Permission"), duck.map_errors("read", "rows"):
            engine.execute(statement, [bucket.location("other.parquet")])


@pytest.mark.slow
def test_tutorial_with_credentials_that_expire(fresh_settings, tmp_path, expiring_url):
    keys = {f"s3_{name}": key for name, key in chain_keys().items()}
    Tutorial(fresh_settings, tmp_path / "site", s3_url=expiring_url, **keys).tier()
