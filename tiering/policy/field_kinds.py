"""The types that a policy can declare for a document's field."""

from tiering.model import Kind

FIELD_KINDS = {
    "text": Kind.TEXT,
    "double": Kind.FLOAT8,
    "long": Kind.INT8,
    "decimal": Kind.DECIMAL,
    "bool": Kind.BOOL,
    "date": Kind.TIMESTAMPTZ,
    "uuid": Kind.UUID,
    "json": Kind.EXACT_TEXT,
}
"""The types of declared document fields, under their MongoDB names."""
