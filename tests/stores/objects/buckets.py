"""Create buckets, and write to them as an application does."""

from __future__ import annotations

import dataclasses
import uuid

from tiering.settings import Settings
from tiering.stores.objects.s3 import S3Objects


def on_seaweed(settings: Settings) -> S3Objects:
    return S3Objects(settings.s3_url, "none", settings.s3_access_key, settings.s3_secret_key, settings.s3_region)


def made(server: S3Objects, *, versioned: bool = False, lockable: bool = False) -> S3Objects:
    bucket = dataclasses.replace(server, bucket=f"classes-{uuid.uuid4().hex[:8]}")
    bucket.ensure_bucket(versioned=versioned, lockable=lockable)
    return bucket


def write(store: S3Objects, key: str, data: bytes, **options: object) -> str:
    """Overwrite an object, as an application would."""
    answer = store._client.put_object(Bucket=store.bucket, Key=key, Body=data, **options)
    return str(answer.get("VersionId", ""))
