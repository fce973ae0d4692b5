"""TIERING_LAKE, and the settings that follow from it. No request is sent."""

import os
import random
from contextlib import suppress

import pytest
from pydantic import SecretStr

from deployments.apply import lake_of
from tests.support.seeds import choose_seed
from tiering import errors
from tiering.embedded import find_given_services
from tiering.model.buckets import is_azure, location_url, parse_lake, parse_remote
from tiering.settings import load_settings
from tiering.stores.objects.backups import open_backup_location
from tiering.stores.postgres.urls import parse_url

AZURE = "https://acme.blob.core.windows.net/lake/shop"
ADVICE = {
    "gs://lake": "endpoint=https://storage.googleapis.com",
    "https://storage.googleapis.com/lake": "endpoint=https://storage.googleapis.com",
    "az://lake/shop": "write https://ACCOUNT.blob",
    "https://acme.blob.core.windows.net": "write https://ACCOUNT.blob",
    "s3://acme.blob.core.windows.net/lake": "write https://ACCOUNT.blob",
    "https://portal.azure.com/#view": "write https://ACCOUNT.blob",
    f"{AZURE}?sv=1&sig=secret": "put a SAS token in",
    "https://acme.blob.core.windows.net/My_Lake": "lowercase letters",
    "http://127.0.0.1:10000/devstoreaccount1/lake": "for Azurite",
    "https://lake.s3.eu-west-1.amazonaws.com/shop": "write the bucket as s3://",
    "sftp://host/lake": "not supported",
}


@pytest.fixture
def load(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("TIERING_", "AWS_"))]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    (tmp_path / "config").write_text("[default]\nregion = eu-west-1\n[profile china]\nregion = cn-north-1\n")

    def load(**variables):
        for name, value in ({"HOT_PG_URL": "postgresql://127.0.0.1:1/none"} | variables).items():
            monkeypatch.setenv(name if name.startswith("AWS_") else f"TIERING_{name}", value)
        return load_settings()

    return load


@pytest.mark.parametrize("lake", ["/mnt/冷 it's/", "file:///mnt/冷 it's", "file:///mnt/%E5%86%B7%20it's"])
def test_a_directory_needs_no_s3_setting_and_starts_no_s3_server(load, lake):
    settings = load(LAKE=lake)
    assert (settings.lake_bucket, settings.s3_url, settings.files_bucket) == ("/mnt/冷 it's", "", "")
    assert "s3" in find_given_services()


@pytest.mark.parametrize(
    ("variables", "region", "url"),
    [
        ({}, "eu-west-1", "https://s3.eu-west-1.amazonaws.com"),
        ({"AWS_REGION": "eusc-de-east-1"}, "eusc-de-east-1", "https://s3.eusc-de-east-1.amazonaws.eu"),
        ({"AWS_PROFILE": "china"}, "cn-north-1", "https://s3.cn-north-1.amazonaws.com.cn"),
        ({"AWS_PROFILE": "china", "AWS_REGION": "us-west-2"}, "us-west-2", "https://s3.us-west-2.amazonaws.com"),
        ({"AWS_REGION": "us-west-2", "S3_REGION": "eu-north-1"}, "eu-north-1", "https://s3.eu-north-1.amazonaws.com"),
        ({"AWS_ENDPOINT_URL": "http://127.0.0.1:1"}, "eu-west-1", "http://127.0.0.1:1"),
        ({"AWS_REGION": "us-west-2", "S3_URL": "http://127.0.0.1:2"}, "us-east-1", "http://127.0.0.1:2"),
    ],
)
def test_a_bucket_is_on_aws_unless_a_server_is_named(load, variables, region, url):
    settings = load(LAKE="s3://company/tiering/lake/", **variables)
    assert (settings.lake_bucket, settings.s3_region, settings.s3_url) == ("company/tiering/lake", region, url)


@pytest.mark.parametrize("url", ["http://127.0.0.1:2", "https://s3.invalid/path?checksum=md5&ca_file=/etc/ca.pem"])
def test_the_address_can_name_the_server_which_then_also_holds_the_backups(load, url):
    settings = load(LAKE=f"s3://company/lake?endpoint={url}")
    assert (settings.lake_bucket, settings.s3_url) == ("company/lake", url)
    backups = open_backup_location(settings)
    assert (backups.endpoint_url, backups.bucket) == (url, "tiering-backup")
    assert load(LAKE=settings.lake, S3_URL=url).s3_url == url
    assert lake_of({"TIERING_LAKE": settings.lake}) == lake_of(
        {"TIERING_LAKE": "s3://company/lake", "TIERING_S3_URL": url}
    )


@pytest.mark.parametrize(
    "address",
    [f"{AZURE}/", "abfss://lake@acme.dfs.core.windows.net/shop", "wasbs://lake@ACME.blob.core.windows.net/shop"],
)
def test_each_form_of_an_azure_address_names_one_location_and_needs_no_s3(load, address):
    settings = load(LAKE=address, BACKUP_BUCKET=address.replace("shop", "backups"))
    assert (settings.lake_bucket, settings.s3_url) == ("lake@acme.dfs.core.windows.net/shop", "")
    assert open_backup_location(settings).location("x") == "abfss://lake@acme.dfs.core.windows.net/backups/x"
    assert "s3" in find_given_services()


def test_an_azure_address_without_a_scheme_is_not_taken_for_an_s3_bucket(load):
    settings = load(LAKE="s3://company/lake", BACKUP_BUCKET="acme.blob.core.windows.net/backups/shop")
    assert open_backup_location(settings).location("x") == "abfss://backups@acme.dfs.core.windows.net/shop/x"
    with pytest.raises(errors.SettingsError, match="must be an S3 bucket"):
        load(FILES_BUCKET="acme.blob.core.windows.net/files")


def test_any_text_is_refused_or_gives_a_location_that_parses_to_itself():
    dice = random.Random(choose_seed())
    schemes = ["https://", "abfss://", "s3://", "az://", ""]
    parts = ["acme.blob.core.windows.net", "acme.dfs.core.chinacloudapi.cn", "lake@", "/lake", "/", "/a.b", *"@?#.:[ "]
    accepted = set()
    for _ in range(20_000):
        text = dice.choice(schemes) + "".join(dice.choices(parts, k=dice.randrange(5)))
        with suppress(ValueError):
            accepted.add(parse_remote(text))
    assert any(map(is_azure, accepted))
    for location in accepted - {""}:
        assert parse_remote(location) == parse_lake(location_url(location)) == location


@pytest.mark.parametrize(
    ("scheme", "advice"),
    [("mysql", "only PostgreSQL and MongoDB"), ("postgresql+psycopg2", "without the name of a driver")],
)
def test_the_url_of_another_database_says_what_to_write(scheme, advice):
    with pytest.raises(errors.SettingsError, match=advice) as caught:
        parse_url(SecretStr(f"{scheme}://owner:hunter2@127.0.0.1:1/shop"), "hot PostgreSQL")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("lake", ["/mnt/lake", "s3://company/lake", AZURE])
def test_backups_and_files_never_go_to_a_default_name_on_aws(load, lake):
    settings = load(LAKE=lake)
    assert settings.files_bucket == ""
    with pytest.raises(errors.SettingsError, match="Set TIERING_BACKUP_DIR"):
        open_backup_location(settings)
    backups = open_backup_location(load(BACKUP_BUCKET="company/backups"))
    assert (backups.endpoint_url, backups.bucket) == ("https://s3.eu-west-1.amazonaws.com", "company/backups")


@pytest.mark.parametrize(
    ("variables", "text"),
    [
        ({}, r"TIERING_LAKE or TIERING_S3_URL.*`tiering run`, which offers a directory"),
        *(({"LAKE": lake}, "absolute path") for lake in ("lake", "~/lake", "/", "/a/../b", "file://host/a", "s3://")),
        *(({"LAKE": f"/mnt/a{character}b"}, "misread the character") for character in "=*?[{#%\\\n"),
        *(({"LAKE": address}, advice) for address, advice in ADVICE.items()),
        ({"LAKE": AZURE, "FILES_BUCKET": f"{AZURE}-files"}, "must be an S3 bucket"),
        ({"LAKE": AZURE, "AZURE_CONNECTION_STRING": "only-a-key"}, "AccountName=NAME;AccountKey=KEY"),
        ({"LAKE": AZURE, "BACKUP_BUCKET": AZURE, "BACKUP_S3_URL": "http://a.invalid"}, "remove TIERING_BACKUP_S3_URL"),
        ({"LAKE": AZURE, "BACKUP_BUCKET": "file:///mnt/backups"}, "in TIERING_BACKUP_DIR"),
        *(
            ({"LAKE": f"s3://lake?{option}"}, "write s3://bucket/prefix.endpoint=")
            for option in ("", "region=eu", "endpoint=", "endpoint=host:9000", "endpoint=http://key:secret@host")
        ),
        ({"LAKE": "s3://lake?endpoint=http://a.invalid", "S3_URL": "http://b.invalid"}, "names another server"),
        ({"LAKE": "/mnt/lake", "LAKE_BUCKET": "tiering-lake"}, "TIERING_LAKE_BUCKET names another location"),
        ({"S3_URL": "http://127.0.0.1:1", "LAKE_BUCKET": "/mnt/lake"}, "a directory belongs in TIERING_LAKE"),
        *(({"S3_URL": url}, "belongs in TIERING_LAKE") for url in ("s3://lake", "file:///mnt/lake", "/mnt/lake")),
        *(({"S3_URL": url}, "for Azure, write") for url in ("az://lake", "https://a.blob.core.windows.net")),
    ],
)
def test_a_mistake_is_refused_with_what_to_write(load, variables, text):
    with pytest.raises(errors.SettingsError, match=text):
        load(**variables)
