"""The types that the policy file can declare for a field of a MongoDB document."""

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
