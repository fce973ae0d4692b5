"""Serialization of cached values: msgpack, with extensions that preserve the types of row values exactly.

JSON decodes faster but has no Decimal, timestamp or bytes type, and a price must not come back as a float.
docs/decisions/0015-access-drivers.md compares msgpack with orjson and Arrow IPC.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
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

import msgpack

from tiering.access.stores.driver_values import decode_driver_value, encode_driver_value
from tiering.errors import CorruptCopy, PermanentError
from tiering.stores.limits import check_msgpack_nesting

_DECIMAL, _DATE, _UUID, _NAIVE, _TIME, _TEXT, _SPAN, _NETWORK, _BIG, _ADDRESS, _CIDR, _DRIVER = range(1, 13)


def _make_extension(code: int, data: bytes) -> msgpack.ExtType:
    """Create an ExtType without its validation, which costs more than the encoding."""
    extension: msgpack.ExtType = tuple.__new__(msgpack.ExtType, (code, data))
    return extension


def _pack_extension(value: Any) -> Any:
    """Encode a value whose exact type msgpack lacks."""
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
    raise PermanentError("cache", type(value).__name__, "a value of this type cannot be cached")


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
"""Tuples, and subclasses such as enums, are encoded as the built-in type."""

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


def _unpack_timedelta(data: bytes) -> timedelta:
    return timedelta(*map(int, data.split(b",")))


_UNPACK: dict[int, Callable[[bytes], Any]] = {
    _DECIMAL: lambda data: Decimal(data.decode()),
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
    _DRIVER: lambda data: decode_driver_value(*decode(data)),
}


def _unpack_extension(code: int, data: bytes) -> Any:
    return _UNPACK[code](data)


def encode(value: Any) -> bytes:
    """Encode None, numbers, text, bytes, lists, dicts, and the other values that asyncpg and PyMongo return.

    Raises:
        PermanentError: the value contains another type.
    """
    try:
        packed: bytes = msgpack.packb(value, default=_pack_extension, datetime=True, strict_types=True)
    except TypeError as exc:
        raise PermanentError("cache", type(value).__name__, str(exc)) from exc
    return packed


def encode_row(value: Any) -> bytes | None:
    """Like `encode`, for what a database returned. Return None if it cannot be cached, as with a composite type."""
    try:
        return encode(value)
    except PermanentError:
        return None


def decode(payload: bytes) -> Any:
    """Decode a value. Tuples come back as lists, and timestamps in UTC.

    Raises:
        CorruptCopy: the bytes are not in our format.
    """
    try:
        check_msgpack_nesting(payload)
        return msgpack.unpackb(payload, ext_hook=_unpack_extension, timestamp=3, strict_map_key=False)
    except (ValueError, LookupError, TypeError, ArithmeticError, RecursionError, msgpack.UnpackException) as exc:
        raise CorruptCopy("read", "cache", f"the value cannot be decoded: {type(exc).__name__}") from exc
