"""Let a botocore client accept `bucket/prefix` as a bucket name, and apply the prefix to every request.

Object keys in requests and responses are relative to the prefix. Pagination markers still include the prefix.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from tiering.errors import Unsupported
from tiering.model.buckets import split_location
from tiering.stores.objects.listing import STATS

if TYPE_CHECKING:
    from botocore.client import BaseClient

_PREFIX = "tiering_prefix"
_ENTRY_LISTS = ("Versions", "DeleteMarkers", "Uploads", "Deleted", "Errors")


def install_prefixes(client: BaseClient) -> None:
    """Add the prefix to the keys of every request, and remove it from those of every response."""
    client.meta.events.register("provide-client-params.s3", _add_prefix)
    client.meta.events.register_last("after-call.s3", _remove_prefix)


def _add_prefix(params: dict[str, Any], model: Any, context: dict[str, Any], **_: Any) -> None:
    name, prefix = split_location(params.get("Bucket", ""))
    if not prefix:
        return
    params["Bucket"] = name
    context[_PREFIX] = prefix
    if "Key" in params:
        params["Key"] = prefix + params["Key"]
    elif "Prefix" in model.input_shape.members:
        params["Prefix"] = prefix + params.get("Prefix", "")
    elif "Delete" in params:
        objects = [entry | {"Key": prefix + entry["Key"]} for entry in params["Delete"]["Objects"]]
        params["Delete"] = params["Delete"] | {"Objects": objects}
    elif model.http["method"] not in ("GET", "HEAD"):
        cause = (
            f"the request {model.name} would change the whole bucket, but Tiering is configured to use only the "
            f"prefix {prefix}"
        )
        raise Unsupported("configure", name, cause, "Ask the bucket's administrator to make this change.")
    if "StartAfter" in params:
        params["StartAfter"] = prefix + params["StartAfter"]
    if source := params.get("CopySource"):
        source_name, source_prefix = split_location(source["Bucket"])
        params["CopySource"] = source | {"Bucket": source_name, "Key": source_prefix + source["Key"]}


def _remove_prefix(parsed: dict[str, Any], context: dict[str, Any], **_: Any) -> None:
    if not (prefix := context.get(_PREFIX)):
        return

    def is_inside(key: str) -> bool:
        return key.startswith(prefix) and key != prefix  # a console creates a folder as an object of that name

    if STATS in parsed:
        parsed[STATS] = [replace(stat, key=stat.key[len(prefix) :]) for stat in parsed[STATS] if is_inside(stat.key)]
    for name in parsed.keys() & _ENTRY_LISTS:
        # Errors are never filtered out, or a failed deletion would pass for a success.
        entries = [entry for entry in parsed[name] if name == "Errors" or is_inside(entry["Key"])]
        parsed[name] = [entry | {"Key": entry.get("Key", "").removeprefix(prefix)} for entry in entries]
