"""Copy Redis values with type-specific commands, for a server that rejects another Redis version's DUMP format.

This is slower than RESTORE and not atomic: a concurrent reader may see part of a large value.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from tiering import errors
from tiering.model.batching import batched

BATCH_SIZE = 1000
"""The number of elements read and written at a time."""

Words = tuple[Any, ...]


def write_by_type(source: Any, target: Any, key: bytes, expires_ms: int, version: str) -> None:
    """Copy one value, replacing the target's. The source must not change it meanwhile.

    `expires_ms` is the expiry time in Unix milliseconds, or not positive for none. `version` is the target's Redis
    version.

    Raises:
        PermanentError: the target's version does not support this value.
    """
    pipeline = target.pipeline(transaction=False)
    pipeline.execute_command("DEL", key)
    for number, command in enumerate(_value_commands(source, key, tuple(int(part) for part in version.split(".")[:2]))):
        # redis-py parses the reply to XCLAIM as full entries unless parse_justid is set.
        pipeline.execute_command(*command, **({"parse_justid": True} if command[0] == "XCLAIM" else {}))
        if number % 100 == 99:
            pipeline.execute()
    if expires_ms > 0:
        pipeline.execute_command("PEXPIREAT", key, expires_ms)
    pipeline.execute()


def _value_commands(source: Any, key: bytes, version: tuple[int, ...]) -> Iterator[Words]:
    kind = source.type(key).decode()
    if kind == "string":
        yield "SET", key, source.get(key)
    elif kind == "list":
        for begin in range(0, source.llen(key), BATCH_SIZE):
            yield "RPUSH", key, *source.lrange(key, begin, begin + BATCH_SIZE - 1)
    elif kind == "set":
        for members in batched(source.sscan_iter(key, count=BATCH_SIZE), BATCH_SIZE):
            yield "SADD", key, *members
    elif kind == "zset":
        for scored in batched(source.zscan_iter(key, count=BATCH_SIZE), BATCH_SIZE):
            yield "ZADD", key, *(word for member, score in scored for word in (repr(score), member))
    elif kind == "hash":
        yield from _hash_commands(source, key, version)
    elif kind == "stream":
        yield from _stream_commands(source, key, version)
    elif kind != "none":  # "none": the key has expired since it was listed
        raise _unsupported_error(key, f"the module type {kind}")


def _hash_commands(source: Any, key: bytes, version: tuple[int, ...]) -> Iterator[Words]:
    for pairs in batched(source.hscan_iter(key, count=BATCH_SIZE), BATCH_SIZE):
        yield "HSET", key, *(word for pair in pairs for word in pair)
        fields = [field for field, _ in pairs]
        ends = source.execute_command("HPEXPIRETIME", key, "FIELDS", len(fields), *fields)
        for field, end in zip(fields, ends, strict=True):
            if end > 0:
                if version < (7, 4):
                    raise _unsupported_error(key, "per-field expiry in hashes")
                yield "HPEXPIREAT", key, end, "FIELDS", 1, field


def _stream_commands(source: Any, key: bytes, version: tuple[int, ...]) -> Iterator[Words]:
    """Recreate a stream's entries, counters, consumer groups and pending entries, as an AOF rewrite does."""
    info = source.xinfo_stream(key)
    after = "-"
    while entries := source.xrange(key, after, "+", count=BATCH_SIZE):
        for entry_id, fields in entries:
            yield "XADD", key, entry_id, *(word for pair in fields.items() for word in pair)
        after = b"(" + entries[-1][0]
    # XSETID needs an existing stream. An entry that is trimmed at once creates an empty one.
    if not info["length"]:
        yield "XADD", key, "MAXLEN", 0, "0-1", "x", "y"
    knows_counts = version >= (7, 0)
    counts = ("ENTRIESADDED", info["entries-added"], "MAXDELETEDID", info["max-deleted-entry-id"])
    yield "XSETID", key, info["last-generated-id"], *(counts if knows_counts else ())
    for group in source.xinfo_groups(key):
        name = group["name"]
        read = group["entries-read"]
        count = ("ENTRIESREAD", read) if knows_counts and read is not None else ()
        yield "XGROUP", "CREATE", key, name, group["last-delivered-id"], *count
        for consumer in source.xinfo_consumers(key, name):
            yield "XGROUP", "CREATECONSUMER", key, name, consumer["name"]
        yield from _pending_commands(source, key, name)


def _pending_commands(source: Any, key: bytes, group: bytes) -> Iterator[Words]:
    after: Any = "-"
    while entries := source.xpending_range(key, group, after, "+", BATCH_SIZE):
        for entry in entries:
            times = ("IDLE", entry["time_since_delivered"], "RETRYCOUNT", entry["times_delivered"])
            yield "XCLAIM", key, group, entry["consumer"], 0, entry["message_id"], *times, "JUSTID", "FORCE"
        after = b"(" + entries[-1]["message_id"]


def _unsupported_error(key: bytes, feature: str) -> errors.PermanentError:
    name = key.decode("utf-8", "backslashreplace")
    hint = (
        "Restore into the Redis version that was backed up. If you need the data on this server, delete that key in "
        "the restored Redis first."
    )
    return errors.PermanentError("restore", name, f"the server does not support {feature}", hint)
