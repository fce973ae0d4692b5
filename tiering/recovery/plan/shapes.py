"""Compare the schema of a restored server with the primary's: extensions, roles, grants, tables and indexes.

A shape maps each schema object to its description; see `stores/servers/schema_shapes.py`. It contains no data.
"""

from __future__ import annotations

from collections.abc import Mapping

from tiering.model.recovery import Defect

Shape = Mapping[str, str]

CODES = {
    "extension": "missing_extension",
    "role": "lost_role",
    "member": "lost_role",
    "grant": "lost_grant",
    "database": "lost_database",
    "schema": "lost_table",
    "table": "lost_table",
    "view": "lost_table",
    "collection": "lost_collection",
    "index": "lost_index",
    "ttl": "ttl_deletion",
}
"""The defect code for a missing object, by the first word of its name."""


def compare_schemas(subject: str, before: Shape, after: Shape | None, restored: Shape) -> tuple[Defect, ...]:
    """List the objects that are missing or different on a restored server.

    Only objects that were the same before and after the recovery target are required, because the others changed at an
    unknown time. A TTL index that the primary did not have is also a defect.
    """
    defects = []
    for item, description in before.items():
        if after is not None and after.get(item) != description:
            continue
        if item not in restored:
            defects.append(Defect(CODES.get(item.split()[0], "changed"), subject, f"{item} is missing"))
        elif restored[item] != description:
            defects.append(Defect("changed", subject, f"{item}: {restored[item]}, expected {description}"))
    known_items = set(before) | set(after or {})
    for item in restored:
        if item.split()[0] == "ttl" and item not in known_items:
            defects.append(Defect("ttl_deletion", subject, f"{item} expires documents that the primary kept"))
    return tuple(defects)
