"""Parse a dataset's `tenant_retention` setting, which lets the rows of some tenants expire earlier than the others."""

from __future__ import annotations

from tiering.model import Dataset, Form, Kind, Span, TenantLookup, TenantRetention
from tiering.policy.reader import PolicyKey
from tiering.policy.sources import read_collection, read_table
from tiering.policy.spans import is_never_longer

_GUIDE = "See docs/optional/tenant-retention.md."


def read_tenant_retention(value: object, dataset: Dataset, at: PolicyKey) -> TenantRetention:
    """Parse `tenant_retention` for a dataset whose other settings are already validated. Raises PolicyError."""
    body = at.read_mapping(value, ("column", "keep", "lookup"), _GUIDE)
    cause = "this key applies only to a table or collection that moves and expires"
    if not dataset.has_rows or not dataset.is_tiered:
        raise at.error(cause, "Remove the key from the policy file.")
    if dataset.policy.retention is None:
        raise at.error(cause, "Replace `retention: never` with the longest retention of any tenant, such as 100y.")
    if dataset.lock:
        cause = (
            "rows cannot expire per tenant, because `lock` protects each lake file, with the rows of all tenants, "
            "for the dataset's whole retention"
        )
        raise at.error(cause, "Remove either `lock` or `tenant_retention`.")
    column = _read_name(body.get("column"), at / "column")
    if dataset.form is Form.DOCUMENTS and all(field.name != column for field in dataset.fields):
        raise (at / "column").error(f"{column!r} is not among the declared fields", "Declare it in `fields`.")
    if any(field.name == column and field.kind is Kind.DECIMAL for field in dataset.fields):
        raise (at / "column").error(
            "the tenant field cannot be a decimal, because tenants are compared as text and a decimal has "
            "several spellings (1.0 and 1.00)",
            "Use a field of the type text, long or uuid.",
        )
    lookup = _read_lookup(body["lookup"], at / "lookup") if "lookup" in body else None
    if lookup and "keep" not in body:
        return TenantRetention(column, lookup=lookup)
    return TenantRetention(column, _read_keep(body.get("keep"), dataset.policy.retention, at / "keep"), lookup)


def _read_keep(value: object, longest: Span, at: PolicyKey) -> tuple[tuple[str, Span], ...]:
    if not isinstance(value, dict) or not value:
        raise at.error(
            "the value must be a mapping of values to retentions", "Write, for example, {free: 30d, pro: 1y}."
        )
    retentions = {}
    for plan, text in value.items():
        if not isinstance(plan, str):  # YAML reads 010 as 8, which is another tenant
            raise (at / plan).error("this key is not text in YAML", "Put the key in quotes.")
        retention = (at / plan).read_span(text)
        if retention == Span():
            raise (at / plan).error(
                "a retention cannot be zero",
                "Write a length such as 30d. To use the dataset's retention, remove this entry.",
            )
        if not is_never_longer(retention, longest):
            hint = (
                "Give the dataset the longest retention of any tenant. When the dataset's retention ends, the rows "
                "of all tenants expire."
            )
            raise (at / plan).error(f"{retention} is longer than the dataset's retention of {longest}", hint)
        retentions[plan] = retention
    return tuple(sorted(retentions.items()))


def _read_lookup(value: object, at: PolicyKey) -> TenantLookup:
    body = at.read_mapping(value, ("table", "collection", "key", "value"), _GUIDE)
    if ("table" in body) == ("collection" in body):
        raise at.error("the lookup needs either `table` or `collection`, but not both", _GUIDE)
    return TenantLookup(
        key=_read_name(body.get("key"), at / "key"),
        value=_read_name(body.get("value"), at / "value"),
        table=read_table(body["table"], at / "table") if "table" in body else "",
        collection=read_collection(body["collection"], at / "collection") if "collection" in body else "",
    )


def _read_name(value: object, at: PolicyKey) -> str:
    if not isinstance(value, str) or not value.isidentifier():
        raise at.error("the value must be the name of a column or field", _GUIDE)
    return value
