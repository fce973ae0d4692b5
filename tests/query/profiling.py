"""Measure what a query costs MongoDB."""

from contextlib import contextmanager


@contextmanager
def profiled(database):
    """Yield the profiler's sums for the hot collection, which are filled in after the block."""
    totals = {}
    database.system.profile.drop()
    database.create_collection("system.profile", capped=True, size=32 << 20)
    database.command("profile", 2)
    try:
        yield totals
    finally:
        database.command("profile", 0)
    operations = list(database.system.profile.find({"ns": f"{database.name}.posts"}))
    for name in ("docsExamined", "keysExamined", "responseLength"):
        totals[name] = sum(operation.get(name, 0) for operation in operations)
