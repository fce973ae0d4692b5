"""Parse the setting `TIERING_ICEBERG_CATALOGS`, which configures external Iceberg catalogs.

The format needs no quotes, because shells, Compose and Kubernetes treat the quotes in a `.env` file differently.
"""

from __future__ import annotations

import re

_KEY = r"[\w-]+\.[\w.-]+="


def parse_catalogs(text: str) -> dict[str, dict[str, str]]:
    """Return the PyIceberg properties of each catalog, from a list such as `athena.type=glue,athena.glue.id=123`.

    A value may contain commas. Names of catalogs are returned in lower case, as PyIceberg compares them.

    Raises:
        ValueError: The text has another form. The message quotes nothing, because the text may contain a password.
    """
    catalogs: dict[str, dict[str, str]] = {}
    for item in re.split(rf",\s*(?={_KEY})", text.strip()) if text.strip() else ():
        if not re.match(_KEY, item):
            raise ValueError("write CATALOG.PROPERTY=VALUE, separated by commas, such as athena.type=glue")
        key, _, value = item.partition("=")
        name, _, property_name = key.partition(".")
        catalogs.setdefault(name.lower(), {})[property_name] = value
    return catalogs
