"""Find the AWS region and S3 endpoint where AWS's own tools look for them. No request is sent."""

from __future__ import annotations

import configparser
import os
from collections.abc import Mapping
from contextlib import suppress

DEFAULT_REGION = "us-east-1"


def find_region(environment: Mapping[str, str]) -> str:
    """Return the region in AWS_REGION, in AWS_DEFAULT_REGION or in the active profile, or else `us-east-1`."""
    if region := environment.get("AWS_REGION") or environment.get("AWS_DEFAULT_REGION"):
        return region
    profile = environment.get("AWS_PROFILE") or environment.get("AWS_DEFAULT_PROFILE") or "default"
    config = configparser.RawConfigParser(strict=False)
    with suppress(configparser.Error, UnicodeDecodeError):  # botocore reports such a file when it looks for credentials
        config.read(os.path.expanduser(environment.get("AWS_CONFIG_FILE") or "~/.aws/config"), encoding="utf-8")
    section = f"profile {profile}" if config.has_section(f"profile {profile}") else profile
    return config.get(section, "region", fallback="") or DEFAULT_REGION


def find_s3_endpoint(environment: Mapping[str, str], region: str) -> str:
    """Return the URL in AWS_ENDPOINT_URL_S3 or AWS_ENDPOINT_URL, or else that of Amazon S3 in a region."""
    domain = {"cn": "amazonaws.com.cn", "eusc": "amazonaws.eu"}.get(region.partition("-")[0], "amazonaws.com")
    configured = environment.get("AWS_ENDPOINT_URL_S3") or environment.get("AWS_ENDPOINT_URL")
    return configured or f"https://s3.{region}.{domain}"
