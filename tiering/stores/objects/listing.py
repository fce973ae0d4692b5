"""Read a page of a listing from the server's XML.

botocore's way, which parses it twice and asks its model of S3 about every field, takes several times as long.
Does not: read an answer that is cut or an error; those stay botocore's.
"""

from __future__ import annotations

from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import Any, cast
from urllib.parse import unquote_plus
from xml.parsers import expat

from botocore.utils import parse_timestamp

from tiering.stores.ports import ObjectStat

STATS = "Stats"
"""Where a page of `list_objects_v2` has its entries, in the place of `Contents`."""

_Answer = dict[str, Any]


def read_listings(client: Any) -> None:
    """Let a botocore client answer `list_objects_v2` so."""
    # By the star it comes before botocore's look for an error, which would parse all of the page once more.
    client.meta.events.register("before-parse.*.ListObjectsV2", _take_page)


def parse_time(text: Any) -> datetime:
    """Read a moment as a listing or a header has it; botocore's own way, which knows every notation, is slow."""
    try:
        return parsedate_to_datetime(text) if text.endswith(" GMT") else datetime.fromisoformat(text)
    except (AttributeError, ValueError):
        return cast(datetime, parse_timestamp(text))


def _take_page(response_dict: _Answer, customized_response_dict: _Answer, **_: Any) -> None:
    try:
        entries, rest = _read(response_dict["body"])
    except expat.ExpatError:
        return
    if "ListBucketResult" not in rest:
        return
    unquote = _unquoted if rest.get("EncodingType") == "url" else str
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
    if token := rest.get("NextContinuationToken"):
        customized_response_dict["NextContinuationToken"] = token
    customized_response_dict["IsTruncated"] = rest.get("IsTruncated") == "true"
    response_dict["body"] = b"<ListBucketResult/>"


def _read(body: bytes) -> tuple[list[dict[str, str]], dict[str, str]]:
    """Return the texts of each entry, and of what stands outside of them, by the names of their elements."""
    entries: list[dict[str, str]] = []
    fields = rest = dict[str, str]()
    texts: list[str] = []

    def begin(name: str, _: object) -> None:
        nonlocal fields
        texts.clear()
        if name == "Contents":
            entries.append(fields := {})

    def end(name: str) -> None:
        nonlocal fields
        fields[name] = "".join(texts)
        if name == "Contents":
            fields = rest

    parser = expat.ParserCreate()
    parser.StartElementHandler, parser.CharacterDataHandler, parser.EndElementHandler = begin, texts.append, end
    parser.buffer_text = True
    parser.Parse(body, True)
    return entries, rest


def _unquoted(key: str) -> str:
    return unquote_plus(key.replace("%2F", "/"))  # most keys then have nothing left to decode, which is quick
