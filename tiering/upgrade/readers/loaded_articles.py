"""Recognize the Finnhub articles that releases up to 0.7 loaded, which lack their related symbol."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

type Article = dict[str, Any]


def choose_article(with_symbol: Article, without_symbol: Article, is_stored: Callable[[Article], bool]) -> Article:
    """Return the form in which to load an article, so that loading the same file again creates no conflict."""
    return without_symbol if is_stored(without_symbol) else with_symbol
