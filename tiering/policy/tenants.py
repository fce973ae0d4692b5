"""Parse a dataset's `tenant_retention`."""

from __future__ import annotations

from tiering.model import Dataset, Form, Kind, Span, TenantLookup, TenantRetention
from tiering.policy.reader import PolicyKey
from tiering.policy.sources import read_collection, read_table
from tiering.policy.spans import is_never_longer

_GUIDE = "See docs/guides/tenant-retention.md."


def read_tenant_retention(value: object, dataset: Dataset, at: PolicyKey) -> TenantRetention:
    """Read the key for a dataset whose other keys are valid. Raises PolicyError."""
    body = at.read_mapping(value, ("column", "keep", "lookup"), _GUIDE)
    cause = "applies only to a table or collection that moves and expires"
    if dataset.form is Form.FILES or not dataset.is_tiered:
        raise at.error(cause, "Remove the key.")
    if dataset.policy.retention is None:
        raise at.error(cause, "Replace `retention: never` with the longest retention of any tenant, such as 100y.")
    if dataset.lock:
        cause = "`lock` keeps each lake object, with the rows of all tenants, for the dataset's whole retention"
        raise at.error(cause, "Remove either `lock` or `tenant_retention`.")
    column = _read_name(body.get("column"), at / "column")
    if dataset.form is Form.DOCUMENTS and all(field.name != column for field in dataset.fields):
        raise (at / "column").error(f"{column!r} is not among the declared fields", "Declare it in `fields`.")
    if any(field.name == column and field.kind is Kind.DECIMAL for field in dataset.fields):
        raise (at / "column").error(
            "tenants are compared as text, and a decimal has several", "Use text, long or uuid."
        )
    lookup = _read_lookup(body["lookup"], at / "lookup") if "lookup" in body else None
    if lookup and "keep" not in body:
        return TenantRetention(column, lookup=lookup)
    return TenantRetention(column, _read_keep(body.get("keep"), dataset.policy.retention, at / "keep"), lookup)


def _read_keep(value: object, longest: Span, at: PolicyKey) -> tuple[tuple[str, Span], ...]:
    if not isinstance(value, dict) or not value:
        raise at.error("must be a mapping of values to retentions", "For example {free: 30d, pro: 1y}.")
    retentions = {}
    for plan, text in value.items():
        if not isinstance(plan, str):  # YAML reads 010 as 8, which is another tenant
            raise (at / plan).error("the value is not text", "Put it in quotes.")
        retention = (at / plan).read_span(text)
        if retention == Span():
            raise (at / plan).error("a retention cannot be zero", "Leave it out to keep the dataset's retention.")
        if not is_never_longer(retention, longest):
            hint = "Whole units expire then. Give the dataset the longest retention of any tenant."
            raise (at / plan).error(f"{retention} is longer than the dataset's retention of {longest}", hint)
        retentions[plan] = retention
    return tuple(sorted(retentions.items()))


def _read_lookup(value: object, at: PolicyKey) -> TenantLookup:
    body = at.read_mapping(value, ("table", "collection", "key", "value"), _GUIDE)
    if ("table" in body) == ("collection" in body):
        raise at.error("needs either `table` or `collection`", _GUIDE)
    return TenantLookup(
        key=_read_name(body.get("key"), at / "key"),
        value=_read_name(body.get("value"), at / "value"),
        table=read_table(body["table"], at / "table") if "table" in body else "",
        collection=read_collection(body["collection"], at / "collection") if "collection" in body else "",
    )


def _read_name(value: object, at: PolicyKey) -> str:
    if not isinstance(value, str) or not value.isidentifier():
        raise at.error("must be the name of a column or field", _GUIDE)
    return value
