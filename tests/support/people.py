"""Rows of several users in an installation, a second region's bucket, and what a bucket holds of one user."""

from __future__ import annotations

import io
import socket
from contextlib import contextmanager, suppress

import pyarrow.parquet as pq

from tests.support.setups.installation import NOW, days_ago
from tiering.context import reuse_stores

PERSON = "user-0001"
OTHER = "user-0002"
EAST = "us-east-1"
WEST = "us-west-2"


def add_activity(site, at, users=(PERSON, OTHER), each=5):
    site.sql(
        """INSERT INTO hot.user_activity (user_id, activity_id, ts, action)
           SELECT who, gen_random_uuid(), %s, 'view' FROM unnest(%s) who, generate_series(1, %s)""",
        (at, list(users), each),
    )


def add_results(site, at, users=(PERSON, OTHER)):
    with site.mongo() as database:
        database.analysis_results.insert_many(
            {"created_at": at, "user_id": who, "analysis_id": "a", "decision": {"action": "buy"}} for who in users
        )


@reuse_stores()
def fill_activity(site):
    """Give both users five hot, five warm and five cold rows."""
    for at in (NOW, days_ago(40), days_ago(800)):
        add_activity(site, at)
    site.move("user_activity", "hot-to-warm", "warm-to-cold")


def rows_of(site, user, dataset="user_activity"):
    return site.count(dataset, f"user_id = '{user}'")


def erase(site, *options, user=PERSON):
    return site.tiering("erase", "--user", user, "--reason", "request 17", "--at", NOW, "--json", *options)


def contents(site, bucket=None, prefix=""):
    """Return the key and bytes of every object version in a bucket, by default the lake's."""
    s3 = site.s3()
    bucket = bucket or site.setting("lake_bucket")
    versions = s3.list_object_versions(Bucket=bucket, Prefix=prefix).get("Versions", [])
    return [
        (v["Key"], s3.get_object(Bucket=bucket, Key=v["Key"], VersionId=v["VersionId"])["Body"].read())
        for v in versions
    ]


def stored_rows(site, user, bucket=None):
    """Count a user's rows in every version of every Parquet file of a bucket."""
    files = (pq.read_table(io.BytesIO(body), columns=["user_id"]) for _, body in contents(site, bucket, "lake/"))
    return sum(file["user_id"].to_pylist().count(user) for file in files)


class MirrorRegion:
    """A second region without databases, which shares the backup bucket."""

    def __init__(self, site):
        self.site = site
        self.bucket = site.setting("lake_bucket") + "-west"
        site.s3().create_bucket(Bucket=self.bucket, ObjectLockEnabledForBucket=True)
        self.files = site.setting("files_bucket") + "-west"
        site.s3().create_bucket(Bucket=self.files)
        self._lead_to(site.setting("s3_url"))

    def _lead_to(self, url):
        (self.site.directory / f".env.{WEST}").write_text(self._settings(url, self.bucket))

    def _settings(self, url, bucket):
        values = {name: self.site.setting(name) for name in ("s3_access_key", "s3_secret_key", "backup_bucket")}
        values |= {"s3_url": url, "lake_bucket": bucket, "files_bucket": self.files}
        return "".join(f"TIERING_{name.upper()}='{value}'\n" for name, value in values.items())

    @contextmanager
    def down(self):
        """Give the region an address that refuses connections."""
        with socket.socket() as refusing:
            refusing.bind(("127.0.0.1", 0))
            self._lead_to(f"http://127.0.0.1:{refusing.getsockname()[1]}")
            yield
        self._lead_to(self.site.setting("s3_url"))

    @contextmanager
    def as_primary(self):
        """Let the mirror run from west to east, as it does between a failover and a failback."""
        env = self.site.directory / ".env"
        east = self.site.directory / f".env.{EAST}"
        before = env.read_text()
        east.write_text(self._settings(self.site.setting("s3_url"), self.site.setting("lake_bucket")))
        env.write_text(f"{before}TIERING_LAKE_BUCKET={self.bucket}\nTIERING_REGION={WEST}\n")
        try:
            yield
        finally:
            env.write_text(before)
            east.unlink()

    def close(self):
        with suppress(self.site.s3().exceptions.ClientError):
            self.site.s3().delete_bucket(Bucket=self.files)
            self.site.s3().delete_bucket(Bucket=self.bucket)
