"""Decide whether the publication time of an article or post is in UTC or in Shanghai time.

That depends on the code that fetched it, which `data_source` does not always name.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from tiering.tradingagents.adoption.plan.values import Document, Unusable, instant_of, written_at

LOCAL_VENDORS = ("akshare", "tushare")
MIXED = "multi_source"
"""The `data_source` value that TradingAgents-CN gives to news articles from several different sources.

It is used both for data vendors' articles and for the news aggregator's articles, whose times are in UTC.
"""

LOCAL_CRAWLERS = ("crawler_weibo", "crawler_douyin")
SUMMARY_CHARACTERS = 200
OFFSET = timedelta(hours=8)
SKEW = timedelta(minutes=10)


def is_article_local(document: Document) -> bool:
    """Return whether a news article's publication time is in Shanghai time, as opposed to UTC.

    Raises:
        Unusable: Nothing in the article reveals its time zone.
    """
    if _is_fetch_time(document):
        return False
    if document.get("data_source") in LOCAL_VENDORS or _is_after_saving(document):
        return True
    if document.get("data_source") != MIXED:
        return False
    if not document.get("url"):
        return True  # only Tushare gives no address
    content, summary = (str(document.get(name) or "") for name in ("content", "summary"))
    if not (content or summary):
        raise Unusable("article with an uncertain time zone")
    # The aggregator's summary is the start of the text, and AKShare has none.
    return summary[:SUMMARY_CHARACTERS] != content[:SUMMARY_CHARACTERS]


def is_post_local(document: Document) -> bool:
    """Return whether a social media post's publication time is in Shanghai time, as opposed to UTC.

    This is true of crawled posts. Posts that came through the API keep the time that the client sent.
    """
    return document.get("data_source") in LOCAL_CRAWLERS or _is_after_saving(document)


def _is_after_saving(document: Document) -> bool:
    """Return whether a document seems to have been published up to eight hours after it was first saved.

    That is impossible, so such a publication time must be Shanghai time stored as UTC.
    """
    saves = [at for at in (getattr(document.get("_id"), "generation_time", None), written_at(document)) if at]
    return bool(saves) and SKEW < _as_utc(document) - min(saves) <= OFFSET + SKEW


def _is_fetch_time(document: Document) -> bool:
    """Return whether an article's publication time is really the UTC time at which TradingAgents-CN fetched it.

    TradingAgents-CN uses its own clock if the time is missing. Real publication times are always whole seconds.
    """
    at = _as_utc(document)
    saved_at = written_at(document)
    return bool(at.microsecond and saved_at and timedelta(0) <= saved_at - at <= SKEW)


def _as_utc(document: Document) -> datetime:
    return instant_of(document.get("publish_time"), is_local=False)
