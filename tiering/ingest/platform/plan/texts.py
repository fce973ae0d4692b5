"""News and posts of the platform. The same article may stand there twice, eight hours apart."""

from __future__ import annotations

from typing import Any

from tiering.ingest.platform.plan.values import LOCAL, Adopted, Document, Unusable, code_of, instant_of, is_ahead

LOCAL_NEWS = ("akshare", "tushare")
"""Vendors whose publishing times the platform stores in Shanghai's time; those of its aggregator are in UTC."""


def article(document: Document) -> Adopted:
    """Make a document of `news`; Unusable without a title or a time."""
    if not str(document.get("title") or "").strip():
        raise Unusable("an article without a title")
    at = document.get("publish_time")
    is_local = document.get("data_source") in LOCAL_NEWS or is_ahead(document, at)
    return _timed(document, "publish_time", is_local)


def post(document: Document) -> Adopted:
    """Make a document of `social_posts`; crawlers write Shanghai's time, callers of the API theirs.

    Raises:
        Unusable: it has no name, or no time.
    """
    if not (document.get("message_id") and document.get("platform")):
        raise Unusable("a post without a name or a platform")
    is_local = bool(document.get("crawler_version")) or is_ahead(document, document.get("publish_time"))
    return _timed(document, "publish_time", is_local)


def _timed(document: Document, name: str, is_local: bool) -> Adopted:
    values: dict[str, Any] = {key: value for key, value in document.items() if key != "_id"}
    values[name] = instant_of(document.get(name), is_local=is_local)
    if values.get("symbol"):
        values["symbol"] = code_of(document)
    return Adopted(values, (LOCAL,) if is_local else ())
