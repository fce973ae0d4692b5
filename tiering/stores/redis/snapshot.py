"""Download an RDB snapshot from a Redis master as a stream, in the same way as a replica does.

This uses the replication protocol, so it needs no access to the server's disk. `embedded/scratch/redis.py` loads such a
snapshot into a temporary server.
"""

from __future__ import annotations

import io
import re
import socket
import string
import struct
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from typing import IO, Any, cast

from pydantic import SecretStr

from tiering import errors
from tiering.model.text import plural
from tiering.stores.hints import RETRY_OR_REPORT_HINT
from tiering.stores.redis.errors import connect_node, map_redis_errors
from tiering.stores.redis.tls import tls_context
from tiering.stores.redis.urls import parse_redis_url

TIMEOUT_SECONDS = 60.0
BLOCK = 1 << 16
HEAD_BYTES = 1 << 16
RESIZE_DB = 0xFB
SELECT_DB = 0xFE
AUX = 0xFA
MODULE_AUX = 0xF7
FUNCTION = 0xF5
END = 0xFF
_MODULE_ALPHABET = f"{string.ascii_uppercase}{string.ascii_lowercase}{string.digits}-_"
_PROVIDER_HINT = "Use the provider's snapshots, and remove `redis` from the policy file's backup strategy."


@dataclass
class RdbSnapshot:
    """A Redis snapshot's replication offset, number of keys, and number of keys with a TTL.

    The two counts are only filled in once the snapshot has been read to its end.
    """

    offset: int
    keys: int = 0
    expiring: int = 0


@contextmanager
def open_snapshot(url: SecretStr, subject: str) -> Iterator[tuple[RdbSnapshot, io.BufferedReader]]:
    """Request a snapshot from a master and stream it. Reading the stream to its end verifies that it is complete.

    Raises:
        StoreUnavailable: the master refuses, disconnects, or sends nothing for a minute.
        AccessDenied: the user may not replicate.
    """
    parts = parse_redis_url(url)
    try:
        with _connect(url) as sock, sock.makefile("rb") as file:
            _log_in(sock, file, parts.username, parts.password, subject)
            _send_command(sock, file, subject, b"REPLCONF", b"capa", b"eof")
            with suppress(errors.StoreUnavailable):  # unknown before Redis 7.0, which sends the snapshot anyway
                _send_command(sock, file, subject, b"REPLCONF", b"rdb-only", b"1")
            reply = _send_command(sock, file, subject, b"PSYNC", b"?", b"-1")
            match = re.fullmatch(r"FULLRESYNC \w+ (-?\d+)", reply)
            if not match:
                raise errors.StoreUnavailable(
                    "copy",
                    subject,
                    f"Redis sent an unexpected reply to PSYNC, the request for a snapshot: {reply!r}",
                    RETRY_OR_REPORT_HINT,
                )
            info = RdbSnapshot(int(match[1]))
            try:
                stream = _Rdb(file, info, subject)
            except errors.StoreUnavailable:
                _reject_field_expiry(url, subject)
                raise
            yield info, io.BufferedReader(stream, BLOCK)
    except OSError as exc:
        raise _connection_error(subject, exc) from exc


def require_replication(url: SecretStr, subject: str) -> None:
    """Check that the server would let this user request a snapshot, without making it create one.

    The replication commands are sent with an invalid offset, which Redis 7 or later rejects before it forks. Raises the
    same errors as `open_snapshot`.
    """
    parts = parse_redis_url(url)
    try:
        with _connect(url) as sock, sock.makefile("rb") as file:
            _log_in(sock, file, parts.username, parts.password, subject)
            _send_command(sock, file, subject, b"REPLCONF", b"capa", b"eof")
            _send_command(sock, file, subject, b"PSYNC", b"?", b"none")
    except errors.StoreUnavailable as exc:
        if "not an integer" not in exc.cause:
            raise
    except OSError as exc:
        raise _connection_error(subject, exc) from exc


def _connection_error(subject: str, error: OSError) -> errors.StoreUnavailable:
    return errors.StoreUnavailable("copy", subject, str(error) or type(error).__name__, "Check that Redis is up.")


def _connect(url: SecretStr) -> socket.socket:
    host, port = parse_redis_url(url).seeds[0]
    if not port:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(TIMEOUT_SECONDS)
            sock.connect(host)
            return sock.dup()
    tls = tls_context(url)
    sock = socket.create_connection((host, port), TIMEOUT_SECONDS)
    return tls.wrap_socket(sock, server_hostname=host) if tls else sock


def count_field_expiry(keyspace: Mapping[str, Any]) -> int:
    """Count the hashes with per-field expiry, from `INFO keyspace`. Only Valkey reports them."""
    spaces = [space for name, space in keyspace.items() if re.fullmatch(r"db\d+", name)]
    return sum(int(space.get("keys_with_volatile_items", 0)) for space in spaces)


def _reject_field_expiry(url: SecretStr, subject: str) -> None:
    """Raise Unsupported if the server has hashes with per-field expiry, which explains why it broke off a snapshot.

    Valkey can only send such hashes in its own RDB format.
    """
    with map_redis_errors("inspect", subject), closing(connect_node(url)) as client:
        count = count_field_expiry(client.info("keyspace"))
    if count:
        cause = (
            f"the server stores {plural(count, 'hash', 'hashes')} with per-field expiry (HEXPIRE), in a Valkey-only "
            "format that Tiering cannot back up"
        )
        hint = "Expire whole hashes instead (EXPIRE), or back up the server with its own snapshots."
        raise errors.Unsupported("copy", subject, cause, hint)


class _Rdb(io.RawIOBase):
    """The RDB payload of a replication stream, either length-prefixed or terminated by a 40-byte marker."""

    def __init__(self, file: IO[bytes], info: RdbSnapshot, subject: str) -> None:
        super().__init__()
        self._file = file
        self._info = info
        self._subject = subject
        line = file.readline()
        while line == b"\n":  # keep-alives while the master writes the snapshot
            line = file.readline()
        self._mark = line[5:].strip() if line.startswith(b"$EOF:") else b""
        if not line.startswith(b"$"):
            raise self._broken_stream_error(f"Redis sent {line[:40]!r} instead of a snapshot")
        self._left = -1 if self._mark else int(line[1:])
        self._held = b""
        self._head = bytearray()
        self._is_over = False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if self._is_over:
            return 0
        block = self._read_until_marker() if self._mark else self._read_by_length(len(buffer))
        if len(block) > len(buffer):
            self._held = block[len(buffer) :] + self._held
            block = block[: len(buffer)]
        if len(self._head) < HEAD_BYTES:
            self._head += block[: HEAD_BYTES - len(self._head)]
        if not block:
            self._is_over = True
            self._info.keys, self._info.expiring = _parse_key_counts(bytes(self._head), self._subject)
        buffer[: len(block)] = block
        return len(block)

    def _read_by_length(self, size: int) -> bytes:
        block = self._file.read1(min(size, self._left)) if self._left else b""  # type: ignore[attr-defined]
        if self._left and not block:
            raise self._broken_stream_error(
                f"the connection broke off {plural(self._left, 'byte')} before the end of the snapshot"
            )
        self._left -= len(block)
        return cast(bytes, block)

    def _read_until_marker(self) -> bytes:
        """Return the next block, holding back the bytes that could be the start of the end marker."""
        while self._mark and self._left:
            if self._held.endswith(self._mark):
                block = self._held[: -len(self._mark)]
                self._held = b""
                self._left = 0
                return block
            if len(self._held) > len(self._mark):
                block_end = len(self._held) - len(self._mark)
                block = self._held[:block_end]
                self._held = self._held[block_end:]
                return block
            chunk = self._file.read1(BLOCK)  # type: ignore[attr-defined]
            if not chunk:
                raise self._broken_stream_error("the connection broke off before the end of the snapshot")
            self._held += chunk
        block = self._held
        self._held = b""
        return block

    def _broken_stream_error(self, cause: str) -> errors.StoreUnavailable:
        return errors.StoreUnavailable(
            "copy", self._subject, cause, "Try again. The Redis master will create a new snapshot."
        )


def _parse_key_counts(head: bytes, subject: str) -> tuple[int, int]:
    """Read the numbers of keys and of keys with a TTL from the start of a snapshot.

    Source: the RDB opcodes AUX, FUNCTION2, SELECTDB and RESIZEDB. An empty database lacks the last two.
    """
    if not head.startswith(b"REDIS"):
        raise errors.CorruptCopy(
            "copy", subject, "the data that Redis sent is not an RDB snapshot", RETRY_OR_REPORT_HINT
        )
    try:
        return _read_key_counts(io.BytesIO(head[9:]), subject)
    except ValueError, IndexError, OverflowError, struct.error:
        raise errors.CorruptCopy(
            "copy", subject, "the snapshot has no readable key count", RETRY_OR_REPORT_HINT
        ) from None


def _read_key_counts(reader: IO[bytes], subject: str) -> tuple[int, int]:
    while True:
        code = reader.read(1)
        if code == bytes([AUX]):
            _skip_string(reader)
            _skip_string(reader)
        elif code == bytes([FUNCTION]):
            _skip_string(reader)
        elif code == bytes([SELECT_DB]):
            _read_length(reader)
        elif code == bytes([RESIZE_DB]):
            return _read_length(reader)[0], _read_length(reader)[0]
        elif code == bytes([END]):
            return 0, 0
        elif code == bytes([MODULE_AUX]):
            module = _read_length(reader)[0]  # nine 6-bit characters and a 10-bit version (module.c)
            name = "".join(_MODULE_ALPHABET[module >> shift & 63] for shift in range(58, 9, -6))
            cause = f"the Redis snapshot contains data of the module {name}, which a restore could not load"
            raise errors.Unsupported("copy", subject, cause, _PROVIDER_HINT)
        else:
            raise ValueError(f"code {code!r}")


def _read_length(reader: IO[bytes]) -> tuple[int, bool]:
    first_byte = reader.read(1)[0]
    kind = first_byte >> 6
    if kind == 0:
        return first_byte & 63, False
    if kind == 1:
        return (first_byte & 63) << 8 | reader.read(1)[0], False
    if kind == 3:
        return first_byte & 63, True
    return int(
        struct.unpack(">Q", reader.read(8))[0] if first_byte & 1 else struct.unpack(">I", reader.read(4))[0]
    ), False


def _skip_string(reader: IO[bytes]) -> None:
    length, is_special = _read_length(reader)
    if not is_special:
        reader.read(length)
    elif length < 3:  # an integer of 1, 2 or 4 bytes
        reader.read(1 << length)
    else:  # compressed
        stored_length, _ = _read_length(reader)
        _read_length(reader)
        reader.read(stored_length)


def _log_in(sock: socket.socket, file: IO[bytes], user: str | None, password: str | None, subject: str) -> None:
    if not password:
        return
    words = [word.encode() for word in ([user] if user else []) + [password]]
    try:
        _send_command(sock, file, subject, b"AUTH", *words)
    except errors.StoreUnavailable as exc:
        raise errors.AccessDenied("copy", subject, exc.cause, "Check the password in TIERING_REDIS_URL.") from None


def _send_command(sock: socket.socket, file: IO[bytes], subject: str, *words: bytes) -> str:
    sock.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
    line = file.readline()
    while line == b"\n":
        line = file.readline()
    text = line.decode(errors="replace").strip()
    if text.startswith("-NOPERM") or text.startswith("-NOAUTH"):
        raise errors.AccessDenied("copy", subject, text[1:], "Grant the user the ACL rules +psync +replconf.")
    if text.startswith("-ERR unknown command") or "command disallowed" in text.lower():  # the latter on Azure
        raise errors.Unsupported(
            "copy",
            subject,
            "this Redis service does not allow replication, which Tiering uses to take a snapshot",
            _PROVIDER_HINT,
        )
    if not text.startswith("+"):
        cause = text[1:] if text else "the server closed the connection"
        raise errors.StoreUnavailable(
            "copy", subject, cause, "Check that the Redis node is a master and has finished loading its data."
        )
    return text[1:]
