"""Convert TradingAgents-CN's news, posts, analyses, financial statements and logs into Tiering's formats."""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any

from tiering.tradingagents.adoption.plan.values import (
    CURRENCIES,
    LOCAL,
    ConvertedDocument,
    Document,
    Unusable,
    code_of,
    day_of,
    event_id_of,
    fields_except,
    instant_of,
    is_ahead_of_creation,
    market_of,
    midnight,
    number_of,
    to_json_value,
    without_secrets,
)
from tiering.tradingagents.adoption.plan.zones import is_article_local, is_post_local

INTEGER_MAX = 2**31 - 1
FIGURES = ("revenue", "net_income", "total_assets", "total_equity")


def convert_article(document: Document) -> ConvertedDocument:
    """Convert a TradingAgents-CN news article to a document of the dataset `news`.

    Raises:
        Unusable: The article has no title or timestamp, or its time zone is uncertain.
    """
    if not str(document.get("title") or "").strip():
        raise Unusable("article without a title")
    # Every article is labelled CN, whatever its share.
    unlabelled = fields_except(document, "market") if document.get("market") == "CN" else document
    return _convert_publication(document, market_of(unlabelled), is_article_local(document))


def convert_post(document: Document) -> ConvertedDocument:
    """Convert a TradingAgents-CN social media post to a document of the dataset `social_posts`.

    Raises:
        Unusable: The post lacks a message ID, a `platform` or a timestamp.
    """
    if not (document.get("message_id") and document.get("platform")):
        raise Unusable("post without a message id or platform")
    return _convert_publication(document, market_of(document), is_post_local(document))


def convert_task(document: Document) -> ConvertedDocument:
    """Convert a TradingAgents-CN analysis task to a document of the dataset `analysis_sessions`.

    The task's `result` is kept, because it has details that the corresponding report lacks.
    """
    values: dict[str, Any] = without_secrets(fields_except(document))
    symbol = _symbol_or_none(document)
    if symbol is None and isinstance(parameters := document.get("task_params"), Mapping):  # since version 2.0
        symbol = _symbol_or_none({**parameters, "market_type": str(parameters.get("market_type")).upper()})
    values |= {"session_id": str(document.get("task_id") or document["_id"]), "symbol": symbol}
    values |= {
        "user_id": _text_or_none(document.get("user_id")),
        "status": _text_or_none(document.get("status")) or "unknown",
    }
    for name in ("created_at", "completed_at"):
        if document.get(name) is not None:
            values[name] = instant_of(document[name], is_local=False)
    if "created_at" not in values:
        raise Unusable("task without a creation time")
    return ConvertedDocument(values)


def convert_report(document: Document) -> ConvertedDocument:
    """Convert a TradingAgents-CN analysis report to a document of the dataset `research_reports`.

    Reports from the web UI have timestamps in Shanghai time, which are converted to UTC.
    """
    at = document.get("created_at") or document.get("timestamp") or document.get("saved_at")
    is_local = document.get("source") == "mongodb" or is_ahead_of_creation(document, at)
    symbol = _symbol_or_none(document)
    values: dict[str, Any] = without_secrets(fields_except(document))
    values |= {
        "report_id": str(document.get("analysis_id") or document["_id"]),
        "title": f"{document.get('stock_name') or symbol} ({symbol})",
        "symbol": symbol,
        "user_id": _text_or_none(document.get("user_id")),
        "research_depth": _text_or_none(document.get("research_depth")),
        "created_at": instant_of(at, is_local=is_local),
    }
    return ConvertedDocument(values, (LOCAL,) if is_local else ())


def convert_statement(document: Document) -> ConvertedDocument:
    """Convert a TradingAgents-CN financial statement to a row of the table `financial_statements`.

    The row has the figures that all vendors provide, plus the raw document.
    """
    period = day_of(document.get("report_period"))
    announced = document.get("ann_date")
    published_at = midnight(day_of(announced)) if announced else midnight(period)
    figures = {name: number_of(document.get(name)) for name in FIGURES}
    if figures["net_income"] is None and isinstance(profit := document.get("profit_data"), dict):
        figures["net_income"] = number_of(profit.get("netProfit"))  # BaoStock's layout
    row = {
        "symbol": code_of(document),
        "report_period": period,
        "report_type": str(document.get("report_type") or "unknown"),
        "ts": published_at,
        "source": str(document.get("data_source") or "unknown"),
        **{name: None if value is None else round(value, 4) for name, value in figures.items()},
        "currency": CURRENCIES[market_of(document)],
        "raw": to_json_value(fields_except(document)),
    }
    return ConvertedDocument(row, () if announced else ("statement without a publication date",))


def convert_operation(document: Document) -> ConvertedDocument:
    """Convert a user action in the web UI to a row of `audit_log`."""
    # The platform's own time zone fix added eight hours and saved the previous value.
    at = document.get("original_utc_time") or document.get("timestamp") or document.get("created_at")
    is_local = is_ahead_of_creation(document, at)
    row = _audit_row(document, instant_of(at, is_local=is_local), str(document.get("username") or "unknown"))
    row |= {
        "action_type": str(document.get("action_type") or "operation"),
        "action": str(document.get("action") or "unknown"),
        "success": document.get("success") is not False,
        "error_message": _text_or_none(document.get("error_message")),
        "duration_ms": _to_int32(document.get("duration_ms")),
        "ip": _parse_ip(document.get("ip_address")),
        "user_agent": _text_or_none(document.get("user_agent")),
    }
    return ConvertedDocument(row, (LOCAL,) if is_local else ())


def convert_usage(document: Document) -> ConvertedDocument:
    """Convert an LLM call to a row of `audit_log`."""
    at = document.get("_created_at") or document.get("timestamp")
    is_local = is_ahead_of_creation(document, at) or (isinstance(at, str) and "+" not in at and not at.endswith("Z"))
    instant = instant_of(at, is_local=is_local)
    row = _audit_row({**document, "timestamp": instant}, instant, "model")  # same details for a string and a date
    row |= {"action_type": "token_usage", "action": f"{document.get('provider')}/{document.get('model_name')}"}
    return ConvertedDocument(row, (LOCAL,) if is_local else ())


def convert_job(document: Document) -> ConvertedDocument:
    """Convert a scheduled job's run to a row of `audit_log`."""
    row = _audit_row(document, instant_of(document.get("timestamp"), is_local=True), "scheduler")
    seconds = number_of(document.get("execution_time"))
    row |= {
        "action_type": "job",
        "action": str(document.get("job_id") or document.get("job_name") or "unknown"),
        "success": document.get("status") == "success",
        "error_message": _text_or_none(document.get("error_message")),
        "duration_ms": None if seconds is None else _to_int32(seconds * 1000),
    }
    return ConvertedDocument(row, (LOCAL,))


def _convert_publication(document: Document, market: str, is_local: bool) -> ConvertedDocument:
    values: dict[str, Any] = fields_except(document)
    values["publish_time"] = instant_of(document.get("publish_time"), is_local=is_local)
    if values.get("symbol"):
        values["symbol"] = code_of(document, market)
    if values.get("market") == "CN":
        values["market"] = market
    return ConvertedDocument(values, (LOCAL,) if is_local else ())


def _audit_row(document: Document, at: Any, actor: str) -> dict[str, Any]:
    return {
        "event_id": event_id_of(document),
        "ts": at,
        "user_id": _text_or_none(document.get("user_id")),
        "actor": actor,
        "details": to_json_value(without_secrets(fields_except(document))),
        "success": True,
        "error_message": None,
        "duration_ms": None,
        "ip": None,
        "user_agent": None,
    }


def _symbol_or_none(document: Document) -> str | None:
    try:
        return code_of(document)
    except Unusable:
        return None


def _text_or_none(value: Any) -> str | None:
    return None if value is None or value == "" else str(value)


def _parse_ip(value: Any) -> str | None:
    """Return a valid IP address or None. An invalid value remains available in `details`."""
    try:
        address = ip_address(str(value))
    except ValueError:
        return None
    return str(getattr(address, "ipv4_mapped", None) or address)


def _to_int32(value: Any) -> int | None:
    number = number_of(value)
    return None if number is None or abs(number) > INTEGER_MAX else round(number)
