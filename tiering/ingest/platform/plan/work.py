"""Analyses of the platform, its statements, and its logs."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Any

from tiering.ingest.platform.plan.values import (
    LOCAL,
    Adopted,
    Document,
    Unusable,
    code_of,
    day_of,
    event_id_of,
    instant_of,
    is_ahead,
    market_of,
    midnight,
    number_of,
    plain,
    without_secrets,
)

INTEGER_MAX = 2**31 - 1
FIGURES = ("revenue", "net_income", "total_assets", "total_equity")


def task(document: Document) -> Adopted:
    """Make a document of `analysis_sessions`; the report that a task repeats is in `research_reports`."""
    kept = {key: value for key, value in document.items() if key not in ("_id", "result")}
    values: dict[str, Any] = without_secrets(kept)
    values |= {"session_id": str(document.get("task_id") or document["_id"]), "symbol": _symbol(document)}
    values |= {"user_id": _text(document.get("user_id")), "status": _text(document.get("status")) or "unknown"}
    for name in ("created_at", "completed_at"):
        if document.get(name) is not None:
            values[name] = instant_of(document[name], is_local=False)
    if "created_at" not in values:
        raise Unusable("a task without a time")
    return Adopted(values, ("a task's copy of its report",) if document.get("result") else ())


def report(document: Document) -> Adopted:
    """Make a document of `research_reports`; those of the web page are in Shanghai's time."""
    at = document.get("created_at") or document.get("timestamp") or document.get("saved_at")
    is_local = document.get("source") == "mongodb" or is_ahead(document, at)
    symbol = _symbol(document)
    values: dict[str, Any] = without_secrets({key: value for key, value in document.items() if key != "_id"})
    values |= {
        "report_id": str(document.get("analysis_id") or document["_id"]),
        "title": f"{document.get('stock_name') or symbol} ({symbol})",
        "symbol": symbol,
        "user_id": _text(document.get("user_id")),
        "research_depth": _text(document.get("research_depth")),
        "created_at": instant_of(at, is_local=is_local),
    }
    return Adopted(values, (LOCAL,) if is_local else ())


def statement(document: Document) -> Adopted:
    """Make a row of `financial_statements`: the figures that every vendor has, and the whole document beside them."""
    period = day_of(document.get("report_period"))
    announced = document.get("ann_date")
    known = midnight(day_of(announced)) if announced else midnight(period)
    figures = {name: number_of(document.get(name)) for name in FIGURES}
    if figures["net_income"] is None and isinstance(profit := document.get("profit_data"), dict):
        figures["net_income"] = number_of(profit.get("netProfit"))  # BaoStock's
    row = {
        "symbol": code_of(document),
        "report_period": period,
        "report_type": str(document.get("report_type") or "unknown"),
        "ts": known,
        "source": str(document.get("data_source") or "unknown"),
        **{name: None if value is None else round(value, 4) for name, value in figures.items()},
        "currency": "CNY",
        "raw": plain({key: value for key, value in document.items() if key != "_id"}),
    }
    return Adopted(row, () if announced else ("a statement without the day it was published",))


def operation(document: Document) -> Adopted:
    """Make a row of `audit_log` of what somebody did on the platform's page."""
    # The platform's repair of time zones added eight hours, and kept what stood there before.
    at = document.get("original_utc_time") or document.get("timestamp") or document.get("created_at")
    is_local = is_ahead(document, at)
    row = _event(document, instant_of(at, is_local=is_local), str(document.get("username") or "unknown"))
    row |= {
        "action_type": str(document.get("action_type") or "operation"),
        "action": str(document.get("action") or "unknown"),
        "success": document.get("success") is not False,
        "error_message": _text(document.get("error_message")),
        "duration_ms": _whole(document.get("duration_ms")),
        "ip": _address(document.get("ip_address")),
        "user_agent": _text(document.get("user_agent")),
    }
    return Adopted(row, (LOCAL,) if is_local else ())


def usage(document: Document) -> Adopted:
    """Make a row of `audit_log` of a call of a language model."""
    at = document.get("_created_at") or document.get("timestamp")
    is_local = is_ahead(document, at) or (isinstance(at, str) and "+" not in at and not at.endswith("Z"))
    instant = instant_of(at, is_local=is_local)
    row = _event({**document, "timestamp": instant}, instant, "model")  # the same, whether it was a text or a date
    row |= {"action_type": "token_usage", "action": f"{document.get('provider')}/{document.get('model_name')}"}
    return Adopted(row, (LOCAL,) if is_local else ())


def job(document: Document) -> Adopted:
    """Make a row of `audit_log` of a scheduled job."""
    row = _event(document, instant_of(document.get("timestamp"), is_local=True), "scheduler")
    seconds = number_of(document.get("execution_time"))
    row |= {
        "action_type": "job",
        "action": str(document.get("job_id") or document.get("job_name") or "unknown"),
        "success": document.get("status") != "failed",
        "error_message": _text(document.get("error_message")),
        "duration_ms": None if seconds is None else _whole(seconds * 1000),
    }
    return Adopted(row, (LOCAL,))


def _event(document: Document, at: Any, actor: str) -> dict[str, Any]:
    details = without_secrets({key: value for key, value in document.items() if key != "_id"})
    return {
        "event_id": event_id_of(document),
        "ts": at,
        "user_id": _text(document.get("user_id")),
        "actor": actor,
        "details": plain(details),
        "success": True,
        "error_message": None,
        "duration_ms": None,
        "ip": None,
        "user_agent": None,
    }


def _symbol(document: Document) -> str | None:
    try:
        return code_of(document, market_of(document))
    except Unusable:
        return None


def _text(value: Any) -> str | None:
    return None if value is None or value == "" else str(value)


def _address(value: Any) -> str | None:
    """Return an address of a machine; what is none stays in `details`."""
    try:
        found = ip_address(str(value))
    except ValueError:
        return None
    return str(getattr(found, "ipv4_mapped", None) or found)


def _whole(value: Any) -> int | None:
    found = number_of(value)
    return None if found is None or abs(found) > INTEGER_MAX else int(found)
