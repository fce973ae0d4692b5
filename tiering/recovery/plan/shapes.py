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
"""Maps each kind of schema object to the defect code that is reported if a restored server lacks such an object."""


def compare_schemas(subject: str, before: Shape, after: Shape | None, restored: Shape) -> tuple[Defect, ...]:
    """List the schema objects that a restored server lacks, or that differ from production's.

    `before` and `after` are production's schema from before and after the restored time. Only objects that are the same
    in both are required, because the others changed at an unknown time. A TTL index that production did not have is
    also a defect.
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
