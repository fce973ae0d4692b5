"""Make keys that begin with their time, without the product's code."""

import base64
from datetime import UTC, datetime, timedelta
from uuid import UUID

EPOCH_MILLIS = 1_420_070_400_123
SHIFT = 20
"""With the usual 22 bits, the IDs would end before the young day of tests/suites/twin."""

KEY_TYPES = {"uuid7": "uuid", "ulid": "text", "ulid_lowercase": "text", "snowflake": "bigint"}
_TO_CROCKFORD = str.maketrans("ABCDEFGHIJKLMNOPQRSTUVWXYZ234567", "0123456789ABCDEFGHJKMNPQRSTVWXYZ")


def policy_keys(time_format):
    layout = {"time_epoch": EPOCH_MILLIS, "time_shift": SHIFT} if time_format == "snowflake" else {}
    return {"time_format": time_format} | layout


def millis_of(at):
    return (at - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(milliseconds=1)


def make_key(time_format, at, noise=0):
    """Return a key of a time's millisecond: the lowest for a `noise` of 0, and the highest for -1."""
    if time_format == "snowflake":
        return (millis_of(at) - EPOCH_MILLIS) * 2**SHIFT + noise % 2**SHIFT
    number = millis_of(at) * 2**80 + noise % 2**80
    if time_format == "uuid7":
        return UUID(int=UUID(int=number, version=4).int | 7 << 76)
    text = base64.b32encode(number.to_bytes(20)).decode()[-26:].translate(_TO_CROCKFORD)
    return text.lower() if time_format == "ulid_lowercase" else text


def make_undated_keys(time_format, at):
    """Return keys of other kinds: the lowest, the highest, and, if there can be any, some that sort at a time."""
    key = make_key(time_format, at, 12345)
    if time_format == "snowflake":
        return [-(2**63), 2**63 - 1, 7, 30_000_000_000]
    if time_format == "uuid7":
        return [UUID(int=0), UUID(int=2**128 - 1), UUID(int=key.int, version=4), UUID(int=key.int | 1 << 62)]
    return ["-", "zebra", key.swapcase(), f"{key[:-1]}U"]
