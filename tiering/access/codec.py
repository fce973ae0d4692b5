"""Serialization of cached values: msgpack, with extensions that preserve the types of row values exactly.

JSON decodes faster but has no Decimal, timestamp or bytes type, and a price must not come back as a float.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_address,
    ip_interface,
    ip_network,
)
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack

from tiering.access.stores.driver_values import decode_driver_value, encode_driver_value
from tiering.errors import CorruptCopy, PermanentError
from tiering.stores.limits import NESTED_MAX, check_msgpack_nesting

_DECIMAL, _DATE, _UUID, _NAIVE, _TIME, _TEXT, _SPAN, _NETWORK, _BIG, _ADDRESS, _CIDR, _DRIVER = range(1, 13)
_ZONED, _TUPLE, _SET, _FROZEN_SET = range(13, 17)
_COLLECTIONS: dict[type, int] = {tuple: _TUPLE, set: _SET, frozenset: _FROZEN_SET}
_UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_HINT = "Convert the value to built-in types, such as dicts, lists, text and numbers. Convert times to UTC."

DEPTH_MAX = 16
"""The maximum nesting depth of msgpack extensions. Each level takes tens of kilobytes of the C stack."""


def _make_extension(code: int, data: bytes) -> msgpack.ExtType:
    """Create an ExtType without its validation, which costs more than the encoding."""
    extension: msgpack.ExtType = tuple.__new__(msgpack.ExtType, (code, data))
    return extension


def _pack_extension(value: Any) -> Any:
    """Convert a value that msgpack cannot encode natively to an extension or a built-in type."""
    if type(value) is Decimal:
        return _make_extension(_DECIMAL, str(value).encode())
    if (pack := _PACK.get(type(value))) is not None:
        return _make_extension(*pack(value))
    if (parts := encode_driver_value(value)) is not None:
        return _make_extension(_DRIVER, encode(parts))
    for kind, convert in _BASES.items():
        if isinstance(value, kind):
            return convert(value)
    for kind, pack in _PACK.items():
        if isinstance(value, kind):
            return _make_extension(*pack(value))
    raise PermanentError("cache", type(value).__name__, "a value of this type cannot be cached", _HINT)


def _pack_integer(value: int) -> int | msgpack.ExtType:
    return int(value) if -(2**63) <= value < 2**64 else _pack_extension(int(value))


_BASES: dict[type, Callable[[Any], Any]] = {
    tuple: list,
    list: list,
    dict: dict,
    str: str.__str__,
    bytes: bytes,
    float: float,
    int: _pack_integer,
}
"""For each built-in type, the function that converts its subclasses, such as enums, for msgpack.

Tuples are converted to lists.
"""

_PACK: dict[type, Callable[[Any], tuple[int, bytes]]] = {
    Decimal: lambda value: (_DECIMAL, str(value).encode()),
    datetime: lambda value: (_NAIVE, value.isoformat().encode()),  # msgpack handles aware datetimes itself
    date: lambda value: (_DATE, value.isoformat().encode()),
    UUID: lambda value: (_UUID, value.bytes),
    time: lambda value: (_TIME, value.isoformat().encode()),
    timedelta: lambda value: (_SPAN, f"{value.days},{value.seconds},{value.microseconds}".encode()),
    **dict.fromkeys((IPv4Interface, IPv6Interface), lambda value: (_NETWORK, str(value).encode())),
    **dict.fromkeys((IPv4Address, IPv6Address), lambda value: (_ADDRESS, str(value).encode())),
    **dict.fromkeys((IPv4Network, IPv6Network), lambda value: (_CIDR, str(value).encode())),
    int: lambda value: (_BIG, str(value).encode()),
}


def _pack_exactly(value: Any, accepts_equal: bool) -> bytes:
    hook = partial(_exact_extension, accepts_equal)
    packed: bytes = msgpack.packb(value, default=hook, strict_types=True, buf_size=1024)
    return packed


def _exact_extension(accepts_equal: bool, value: Any) -> Any:
    """Convert a value for msgpack, raising PermanentError if decoding would return a different value.

    Unlike `_pack_extension`, this preserves tuples, sets and time zones.
    """
    kind = type(value)
    if kind is datetime and value.tzinfo is not None:
        return _pack_aware(value, accepts_equal)
    if kind is time and value.tzinfo is not None and value.utcoffset() is None:
        raise PermanentError("cache", "time", "the value's time zone has no fixed offset", _HINT)
    if kind in _PACK or isinstance(value, UUID):
        return _pack_extension(value)
    if kind in _COLLECTIONS:
        return _make_extension(_COLLECTIONS[kind], _pack_exactly(list(value), accepts_equal))
    if kind is not re.Pattern and (parts := encode_driver_value(value)) is not None:
        return _make_extension(_DRIVER, encode(parts))
    if accepts_equal:
        if isinstance(value, tuple):
            return _exact_extension(accepts_equal, tuple(value))
        if isinstance(value, datetime) and value == (plain := datetime.combine(value.date(), value.timetz())):
            return _exact_extension(accepts_equal, plain)
        if isinstance(value, (*_BASES, *_PACK)) and not isinstance(value, datetime):
            return _pack_extension(value)
    raise PermanentError("cache", kind.__name__, "a value of this type cannot be cached exactly", _HINT)


def _pack_aware(value: datetime, accepts_equal: bool) -> Any:
    zone = value.tzinfo
    assert zone is not None
    if isinstance(zone, ZoneInfo) and zone.key:
        return _make_extension(_ZONED, f"{value.replace(tzinfo=None).isoformat()} {value.fold} {zone.key}".encode())
    fixed_offset = zone.utcoffset(None)
    if fixed_offset is None and not accepts_equal:
        raise PermanentError(
            "cache", "datetime", "the value's time zone is neither a ZoneInfo nor a fixed offset", _HINT
        )
    if fixed_offset is None or fixed_offset:
        return _pack_extension(value)
    elapsed = value - _UNIX_EPOCH
    return msgpack.Timestamp(elapsed.days * 86400 + elapsed.seconds, elapsed.microseconds * 1000)


def _unpack_zoned(data: bytes) -> datetime:
    local_time, fold, zone = data.decode().split(" ", 2)
    return datetime.fromisoformat(local_time).replace(tzinfo=ZoneInfo(zone), fold=int(fold))


def _unpack_timedelta(data: bytes) -> timedelta:
    return timedelta(*map(int, data.split(b",")))


_UNPACK: dict[int, Callable[[bytes], Any]] = {
    _DATE: lambda data: date.fromisoformat(data.decode()),
    _UUID: lambda data: UUID(bytes=data),
    _NAIVE: lambda data: datetime.fromisoformat(data.decode()),
    _TIME: lambda data: time.fromisoformat(data.decode()),
    _TEXT: bytes.decode,
    _SPAN: _unpack_timedelta,
    _NETWORK: lambda data: ip_interface(data.decode()),
    _BIG: lambda data: int(data.decode()),
    _ADDRESS: lambda data: ip_address(data.decode()),
    _CIDR: lambda data: ip_network(data.decode()),
    _ZONED: _unpack_zoned,
}
_FROM_MEMBERS: dict[int, Callable[[Any], Any]] = {
    _DRIVER: lambda parts: decode_driver_value(*parts),
    **{code: kind for kind, code in _COLLECTIONS.items()},
}


def _unpack_extension(code: int, data: bytes, depth: int = 0) -> Any:
    if code == _DECIMAL:  # by far the most frequent, so it saves a call
        return Decimal(data.decode())
    if code in _UNPACK:
        return _UNPACK[code](data)
    if depth >= DEPTH_MAX:
        raise ValueError("nested too deeply")
    hook = partial(_unpack_extension, depth=depth + 1)
    return _FROM_MEMBERS[code](msgpack.unpackb(data, ext_hook=hook, timestamp=3, strict_map_key=False))


def encode_exactly(value: Any, *, accepts_equal: bool = False) -> bytes:
    """Encode an application's value so that `decode` returns the same value with the same types.

    With `accepts_equal`, an instance of a subclass, such as an enum member, may come back as an equal built-in value.

    Raises:
        PermanentError: the value would come back changed, or not at all.
    """
    try:
        payload = _pack_exactly(value, accepts_equal)
        decode(payload)
    except (TypeError, ValueError, RecursionError, CorruptCopy) as exc:
        cause = "the value is too large, is nested too deeply, or has an invalid member"
        raise PermanentError("cache", type(value).__name__, cause, _HINT) from exc
    return payload


def encode(value: Any) -> bytes:
    """Encode None, numbers, text, bytes, lists, dicts, and the other values that asyncpg and PyMongo return.

    Tuples come back as lists, and timestamps in UTC.

    Raises:
        PermanentError: the value contains another type.
    """
    try:
        packed: bytes = msgpack.packb(value, default=_pack_extension, datetime=True, strict_types=True)
    except TypeError as exc:
        raise PermanentError("cache", type(value).__name__, str(exc), _HINT) from exc
    return packed


def encode_row(value: Any) -> bytes | None:
    """Encode a database result, or return None if it contains an unsupported type, such as a composite."""
    try:
        return encode(value)
    except PermanentError:
        return None


def decode(payload: bytes) -> Any:
    """Decode a value.

    Raises:
        CorruptCopy: the bytes are not in our format.
    """
    try:
        if len(payload) > NESTED_MAX:  # saves a call on every hit
            check_msgpack_nesting(payload)
        return msgpack.unpackb(payload, ext_hook=_unpack_extension, timestamp=3, strict_map_key=False)
    except (
        ValueError,
        LookupError,
        TypeError,
        ArithmeticError,
        OSError,
        RecursionError,
        msgpack.UnpackException,
    ) as exc:
        raise CorruptCopy(
            "read",
            "cache",
            f"the value cannot be decoded: {type(exc).__name__}",
            "Check that no other program writes to Tiering's keys in Redis.",
        ) from exc
