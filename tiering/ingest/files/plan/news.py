"""Recognize a news file from AKShare, Alpha Vantage, Finnhub, Tushare or yfinance by the names of its columns."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from tiering.ingest.files.plan.columns import ColumnMapping, ColumnOptions, find_named, normalise_header
from tiering.ingest.files.plan.names import find_stock_code
from tiering.ingest.files.plan.sources import ALIASES

TIME = "publish_time"
RELATED = "related"
_NAMES: Mapping[str, tuple[str, ...]] = {
    TIME: (
        *("发布时间", "pubtime", "providerpublishtime", "pubdate", "contentpubdate", "publisheddate", "publishedat"),
        *("datetime", "timestamp", "时间", "date", "发布日期", "日期", "timepublished", "published"),
    ),
    "symbol": ALIASES["symbol"],
    "title": ("新闻标题", "标题", "contenttitle", "headline"),
    "source": ("文章来源", "来源", "src", "publisher", "contentproviderdisplayname", "site"),
    "content": ("新闻内容", "内容", "text"),
    "summary": ("摘要", "contentsummary"),
    "url": ("新闻链接", "链接", "link", "contentcanonicalurlurl"),
}
_DATE_AND_TIME = (("发布日期", "发布时间"), ("日期", "时间"), ("date", "time"))

ARTICLE_PATHS = ("pubDate", "title", "summary", "provider.displayName", "canonicalUrl.url")
"""The fields to extract from the nested `content` object of a yfinance article."""


def find_columns(
    header: Sequence[str], rows: Sequence[Sequence[str]], options: ColumnOptions
) -> dict[str, tuple[int, ...]]:
    """Map the news dataset's fields to their positions in a vendor's header.

    Return an empty dict if no time column is found, or if the header or the options already provide `publish_time`.
    """
    names = [*map(normalise_header, header)]
    if normalise_header(TIME) in names or TIME in (*options.maps.values(), *options.constants):
        return {}
    found = find_named(header, _NAMES, options)
    if TIME not in found:
        return {}
    for pair in _DATE_AND_TIME:
        if names[found[TIME][0]] in pair and set(pair) <= set(names):
            found[TIME] = tuple(map(names.index, pair))
    for (position,) in find_named(header, {"symbol": ("关键词",)}, options).values():
        if all(find_stock_code(row[position]) for row in rows):  # AKShare searches for any word
            found.setdefault("symbol", (position,))
    return found


def has_export_keys(json_start: str) -> bool:
    """Return whether the start of a JSON file contains a key, such as `_id`, that shows it to be an export from
    MongoDB.
    """
    return re.search(rf'"(_id|{TIME}|export_info|backup_id|stock_news)"\s*:', json_start) is not None


def has_related_symbols(mapping: ColumnMapping) -> bool:
    """Return whether a news file has no symbol column, but has Finnhub's column `related`."""
    return not mapping.input_for("symbol") and any(item.column == RELATED for item in mapping.further)


def related_symbol(further_fields: Mapping[str, str]) -> str | None:
    """Return the stock symbol in a Finnhub article's `related` field, or None if the field is empty or lists
    several.
    """
    symbol = further_fields.get(RELATED, "").strip()
    return symbol if symbol and "," not in symbol else None


def unpack_article(text: str) -> list[str | None]:
    """Parse a serialized article and return its values at `ARTICLE_PATHS`.

    The text may be JSON, or the Python syntax that pandas writes to CSV.
    """
    try:
        article = ast.literal_eval(text) if text.startswith("{'") else json.loads(text)
    except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
        article = None  # the row is then refused for its empty time
    return [_text_at(article, path) for path in ARTICLE_PATHS]


def _text_at(value: Any, path: str) -> str | None:
    for key in path.split("."):
        value = value.get(key) if isinstance(value, dict) else None
    return None if value is None else str(value)
