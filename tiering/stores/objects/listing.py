"""Parse S3 listing pages directly from the XML, about four times as fast as botocore (decision 28).

Truncated and error responses are left to botocore.
"""

from __future__ import annotations

from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import unquote_plus
from xml.parsers import expat

from tiering.stores.ports import ObjectStat

if TYPE_CHECKING:
    from botocore.client import BaseClient

STATS = "Stats"
"""The dict key under which Tiering's parser puts the objects of a `list_objects_v2` page, instead of `Contents`."""

_Response = dict[str, Any]


def install_parser(client: BaseClient) -> None:
    """Make a botocore client use Tiering's faster XML parser for `list_objects_v2` responses."""
    # The wildcard makes this run before botocore's error check, which would parse the whole page again.
    client.meta.events.register("before-parse.*.ListObjectsV2", _parse_page)


def parse_time(text: Any) -> datetime:
    """Parse a timestamp from a listing or header, falling back to botocore's slow general parser."""
    try:
        return parsedate_to_datetime(text) if text.endswith(" GMT") else datetime.fromisoformat(text)
    except AttributeError, ValueError:
        from botocore.utils import parse_timestamp  # deferred, like connection.py

        return cast(datetime, parse_timestamp(text))


def _parse_page(response_dict: _Response, customized_response_dict: _Response, **_: Any) -> None:
    try:
        entries, page_fields = _parse_listing_xml(response_dict["body"])
    except expat.ExpatError:
        return
    if "ListBucketResult" not in page_fields:
        return
    unquote = _unquote_key if page_fields.get("EncodingType") == "url" else str
    customized_response_dict[STATS] = [
        ObjectStat(
            unquote(entry["Key"]),
            int(entry["Size"]),
            entry["ETag"].strip('"'),
            parse_time(entry["LastModified"]),
            storage_class=entry.get("StorageClass", "STANDARD"),
        )
        for entry in entries
    ]
    if token := page_fields.get("NextContinuationToken"):
        customized_response_dict["NextContinuationToken"] = token
    customized_response_dict["IsTruncated"] = page_fields.get("IsTruncated") == "true"
    # botocore still parses the body after this handler, so it gets an empty page.
    response_dict["body"] = b"<ListBucketResult/>"


def _parse_listing_xml(body: bytes) -> tuple[list[dict[str, str]], dict[str, str]]:
    """Parse the XML of an S3 listing into one dict per object, and a dict of the page's other fields."""
    entries: list[dict[str, str]] = []
    fields = page_fields = dict[str, str]()
    texts: list[str] = []

    def start_element(name: str, _: object) -> None:
        nonlocal fields
        texts.clear()
        if name == "Contents":
            entries.append(fields := {})

    def end_element(name: str) -> None:
        nonlocal fields
        fields[name] = "".join(texts)
        if name == "Contents":
            fields = page_fields

    parser = expat.ParserCreate()
    parser.StartElementHandler = start_element
    parser.CharacterDataHandler = texts.append
    parser.EndElementHandler = end_element
    parser.buffer_text = True
    parser.Parse(body, True)
    return entries, page_fields


def _unquote_key(key: str) -> str:
    return unquote_plus(key.replace("%2F", "/"))  # most keys then need no further decoding, which is fast
