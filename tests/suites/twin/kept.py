"""Histories that showed a difference, shrunk. Each is a test; `python -m tests.suites.twin` prints new entries."""

# ruff: noqa: F403, F405 - so that a printed history can be pasted as it is
from tests.suites.twin.operations import *

ALL = tuple(SLOTS)

KEPT = {
    # A query with time bounds did not see the hot version outside them. Here all hot `_id`s are read.
    "a warm document gets a time in another unit": History(
        Collection(databases=1),
        (
            Write(way="upsert", day=0, slots=ALL, seed=1),
            Write(way="redate", day=3, slots=(0,), seed=2),
            Move(transition="hot-to-warm", day=0),
            Write(way="redate", day=3, slots=ALL, seed=1),
            Read(reader="query rows", day=0, last=0, seed=0),
        ),
    ),
    # The same, with so many hot documents that the cold `_id` is looked up.
    "a cold document gets a time in another unit": History(
        Collection(databases=2, time_format="iso"),
        (
            Write(way="upsert", day=0, slots=(0,), seed=1),
            Write(way="upsert", day=30000, slots=ALL, seed=1),
            Move(transition="hot-to-warm", day=0),
            Move(transition="warm-to-cold", day=0),
            Write(way="redate", day=3, slots=(0,), seed=1),
            Read(reader="query rows", day=0, last=0, seed=0),
        ),
    ),
    # The column `_raw` was typed by its values, and so was text in an empty result.
    "an empty Arrow table of documents": History(
        Collection(databases=1), (Read(reader="read arrow", day=0, last=0, seed=0),)
    ),
    # The cache could not encode the row, so the write failed after its commit.
    "a composite value in a real-time write": History(
        Table(databases=1, key="text", types=("composite",)),
        (Write(way="real_time", day=0, slots=ALL, seed=1), Read(reader="read_row", day=0, last=0, seed=0)),
    ),
    # The journal refused the values that a read returns.
    "asyncpg's own types in an analytical write": History(
        Table(databases=1, key="text", types=("composite", "range", "bits", "cidr")),
        (Write(way="analytical", day=0, slots=ALL, seed=1), Read(reader="live", day=0, last=0, seed=0)),
    ),
    # The loader took numeric[] for a number.
    "a file with an array of numerics": History(
        Table(databases=1, key="text", types=("numerics",)),
        (Write(way="load replace", day=0, slots=ALL, seed=1), Read(reader="live", day=0, last=0, seed=0)),
    ),
    # `_exact` in a lake file has the names of its time, so NaN and infinity became NULL.
    "a column with special values is renamed": History(
        Table(databases=1, key="text", types=("timestamp",)),
        (
            Write(way="upsert", day=0, slots=ALL, seed=1),
            Write(way="upsert", day=30000, slots=(0,), seed=1),
            Move(transition="hot-to-warm", day=0),
            Move(transition="warm-to-cold", day=0),
            Alter(change="rename", seed=1),
            *(Read(reader="read rows", day=0, last=0, seed=seed) for seed in range(3)),
        ),
    ),
    # The client took a complete row for a partial one, by the columns that it had cached. The archival write
    # sealed a partition with a column that the sealed table lacked.
    "a write after a column is dropped": History(
        Table(databases=1, key="text", types=("integer", "text")),
        (
            Write(way="real_time", day=0, slots=(0,), seed=1),
            Alter(change="drop", seed=1),
            Write(way="real_time", day=0, slots=(1,), seed=1),
            Alter(change="rename", seed=1),
            Write(way="analytical", day=0, slots=(2,), seed=1),
            Alter(change="add", seed=1),
            Write(way="archival", day=0, slots=(3,), seed=1),
            Read(reader="read rows", day=0, last=0, seed=0),
        ),
    ),
    # The client cast the values to the type that it had cached, and so rounded them to 32 bits.
    "a real-time write after a column is widened": History(
        Table(databases=1, key="text", types=("real",)),
        (
            Write(way="real_time", day=0, slots=(0,), seed=1),
            Alter(change="widen", seed=1),
            Write(way="real_time", day=0, slots=ALL, seed=2),
            Read(reader="read rows", day=0, last=0, seed=0),
        ),
    ),
    # The Iceberg schema changed only with the next lake file.
    "a column is renamed after the last move": History(
        Table(databases=1, key="text", types=("integer",)),
        (
            Write(way="upsert", day=0, slots=ALL, seed=1),
            Write(way="upsert", day=30000, slots=(0,), seed=1),
            Move(transition="hot-to-warm", day=0),
            Move(transition="warm-to-cold", day=0),
            Alter(change="rename", seed=1),
            Read(reader="iceberg", day=0, last=0, seed=0),
        ),
    ),
    # With two databases, rows that are not in the answer were decoded too, and Python cannot hold the time 24:00.
    "a value beyond Python in a row after the limit": History(
        Table(
            databases=2,
            key="numeric",
            types=("boolean", "varchar", "double", "time", "uuid", "numeric", "enum", "bits", "smallint"),
            late="replace",
            cold_rows="error",
            is_extreme=True,
        ),
        (
            Write(way="upsert", day=0, slots=(1, 3, 4, 9, 11), seed=516, is_partial=False),
            Write(way="upsert", day=1, slots=(0, 1, 5, 6, 7), seed=459, is_partial=False),
            Write(way="upsert", day=2, slots=(0, 1, 3, 4, 6, 7, 9, 11), seed=6784, is_partial=False),
            Write(way="upsert", day=3, slots=(1, 2, 3, 7, 8, 9, 11), seed=350, is_partial=False),
            Write(way="upsert", day=30000, slots=(0, 1, 4, 8, 10), seed=1219, is_partial=False),
            Write(way="upsert", day=0, slots=(2, 6, 8, 11), seed=4733, is_partial=False),
            Delete(way="command", day=0, last=0, seed=4060),
            Read(reader="quote key", day=1, last=3, seed=2890),
        ),
    ),
    # Only a hot document hid its version in another unit's file.
    "a cold document gets a time in a unit that then moves": History(
        Collection(databases=1),
        (
            Write(way="upsert", day=0, slots=ALL, seed=1),
            Write(way="upsert", day=30000, slots=(0,), seed=1),
            Move(transition="hot-to-warm", day=0),
            Move(transition="warm-to-cold", day=0),
            Write(way="redate", day=3, slots=ALL, seed=1),
            Move(transition="hot-to-warm", day=3),
            Read(reader="query rows", day=0, last=0, seed=0),
            Move(transition="warm-to-cold", day=3),
            Read(reader="query rows", day=0, last=3, seed=0),
        ),
    ),
    # The merge of a cold unit removed the warm versions of its own range only.
    "a warm document gets a time in a cold unit": History(
        Collection(databases=2),
        (
            *(Write(way="upsert", day=day, slots=ALL, seed=1) for day in (0, 1, 2, 3, 30000)),
            Move(transition="hot-to-warm", day=3),
            Move(transition="warm-to-cold", day=0),
            Write(way="redate", day=0, slots=ALL, seed=1),
            Move(transition="merge", day=0),
            Read(reader="query rows", day=0, last=3, seed=0),
        ),
    ),
    # The other units' own files returned to the Iceberg table, whose statistics were matched by the new names.
    "a delete from a compacted file after a rename": History(
        Table(databases=1, key="integer", types=("integer", "text")),
        (
            *(Write(way="upsert", day=day, slots=ALL, seed=1) for day in (0, 1, 30000)),
            Move(transition="hot-to-warm", day=1),
            Move(transition="warm-to-cold", day=1),
            Compact(),
            Alter(change="rename", seed=1),
            Delete(way="command", day=0, last=0, seed=1),
            Read(reader="iceberg", day=0, last=1, seed=0),
        ),
    ),
    # The same, with a decimal that the older files store in 64 bits.
    "a delete from a compacted file after a decimal is widened": History(
        Table(databases=1, key="integer", types=("price",)),
        (
            *(Write(way="upsert", day=day, slots=ALL, seed=1) for day in (0, 1, 30000)),
            Move(transition="hot-to-warm", day=1),
            Move(transition="warm-to-cold", day=1),
            Compact(),
            Alter(change="widen", seed=1),
            Delete(way="command", day=0, last=0, seed=1),
            Read(reader="iceberg", day=0, last=1, seed=0),
        ),
    ),
    # The remedy copied the old values, although the sample showed that they had changed.
    "a column is replaced by one with other values": History(
        Table(databases=1, key="text", types=("integer",), layout="rows"),
        (
            *(Write(way="upsert", day=day, slots=ALL, seed=1) for day in (0, 3)),
            Move(transition="hot-to-warm", day=0),
            Migrate(change="replace", seed=0),
            UntierAll(),
        ),
    ),
    # The remedy's expression had the old column's name without quotes.
    "a column with capitals is replaced": History(
        Table(databases=1, key="text", types=("integer",), layout="rows"),
        (
            *(Write(way="upsert", day=day, slots=ALL, seed=1) for day in (0, 3)),
            Move(transition="hot-to-warm", day=0),
            Alter(change="rename", seed=26),
            Migrate(change="replace", seed=2),
            UntierAll(),
        ),
    ),
    # The remedy copied the dropped column, of which the sample had no values to compare.
    "a filled column reuses the name of a dropped one": History(
        Table(databases=1, key="text", types=("integer", "text"), layout="rows"),
        (
            *(Write(way="upsert", day=day, slots=ALL, seed=1) for day in (0, 3)),
            Move(transition="hot-to-warm", day=0),
            Alter(change="drop", seed=1),
            Migrate(change="add and fill", seed=15),
            UntierAll(),
        ),
    ),
    # The view's text was the same, so it was not replaced, and went on reading the retired column.
    "the view follows a column that has a new field id": History(
        Table(databases=2, key="text", types=("timestamp",), cold_rows="omit", layout="rows"),
        (
            *(Write(way="upsert", day=day, slots=ALL, seed=1) for day in (0, 3)),
            Move(transition="hot-to-warm", day=0),
            Migrate(change="using", seed=1),
            *(Read(reader="live", day=0, last=0, seed=seed) for seed in range(8)),
        ),
    ),
    "the view follows a last column that is replaced": History(
        Table(databases=1, key="text", types=("text",), layout="rows"),
        (
            *(Write(way="upsert", day=day, slots=ALL, seed=1) for day in (0, 3)),
            Move(transition="hot-to-warm", day=0),
            Migrate(change="replace", seed=0),
            *(Read(reader="live", day=0, last=0, seed=seed) for seed in range(8)),
        ),
    ),
    "the labels of a dropped column are renamed before a delete": History(
        Table(databases=1, key="text", types=("text", "enum")),
        (
            *(Write(way="upsert", day=day, slots=ALL, seed=1) for day in (0, 3)),
            Move(transition="hot-to-warm", day=0),
            Move(transition="warm-to-cold", day=0),
            Alter(change="drop", seed=0),
            Migrate(change="rename labels", seed=0),
            *(Delete(way="client", day=0, last=1, seed=seed) for seed in range(4)),
        ),
    ),
    "the client writes after a column has been replaced by one of another type": History(
        Table(databases=1, key="text", types=("text", "enum")),
        (
            Write(way="real_time", day=3, slots=ALL, seed=1),
            Migrate(change="cast", seed=0),
            Write(way="real_time", day=3, slots=ALL, seed=2),
        ),
    ),
    # A flow that quarantines a unit has the cause and its remedy in the receipt, not in its state's message.
    "a flow merges a document that conflicts with its moved version": History(
        Collection(databases=1),
        (
            Write(way="upsert", day=0, slots=ALL, seed=1),
            Write(way="upsert", day=30000, slots=ALL, seed=1),
            Move(transition="hot-to-warm", day=0),
            Write(way="operators", day=0, slots=(1,), seed=1),
            Move(transition="merge", day=0, by_flow=True),
            Read(reader="query rows", day=0, last=0, seed=0),
        ),
    ),
}
