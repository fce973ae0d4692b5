"""TIERING_LAKE, and the settings that follow from it. No request is sent."""

import os

import pytest

from deployments.apply import lake_of
from tiering import errors
from tiering.embedded import find_given_services
from tiering.settings import load_settings
from tiering.stores.objects.backups import open_backup_location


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


@pytest.mark.parametrize("lake", ["/mnt/lake", "s3://company/lake"])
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
        ({"LAKE": "gs://lake"}, "only the S3 API"),
        *(
            ({"LAKE": f"s3://lake?{option}"}, "write s3://bucket/prefix.endpoint=")
            for option in ("", "region=eu", "endpoint=", "endpoint=host:9000", "endpoint=http://key:secret@host")
        ),
        ({"LAKE": "s3://lake?endpoint=http://a.invalid", "S3_URL": "http://b.invalid"}, "names another server"),
        ({"LAKE": "/mnt/lake", "LAKE_BUCKET": "tiering-lake"}, "TIERING_LAKE_BUCKET names another location"),
        ({"S3_URL": "http://127.0.0.1:1", "LAKE_BUCKET": "/mnt/lake"}, "write bucket or bucket/prefix"),
        *(({"S3_URL": url}, "belongs in TIERING_LAKE") for url in ("s3://lake", "file:///mnt/lake", "/mnt/lake")),
        *(({"S3_URL": url}, "only the S3 API") for url in ("az://lake", "https://a.blob.core.windows.net")),
    ],
)
def test_a_mistake_is_refused_with_what_to_write(load, variables, text):
    with pytest.raises(errors.SettingsError, match=text):
        load(**variables)
