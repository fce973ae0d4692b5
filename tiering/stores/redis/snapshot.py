"""Stream an RDB snapshot from a Redis master, as a replica receives it.

A snapshot comes over the replication protocol, so the server may be anywhere: nothing is read from its disk.

Does not: load a snapshot into a server; that takes a server of its own (`tiering/embedded/scratch/redis.py`).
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
from urllib.parse import unquote, urlsplit

from pydantic import SecretStr

from tiering import errors
from tiering.stores.redis.errors import connect_node, redis_mapped
from tiering.stores.redis.tls import tls_context

TIMEOUT_SECONDS = 60.0
BLOCK = 1 << 16
HEAD_BYTES = 1 << 16
RESIZE_DB, SELECT_DB, AUX, MODULE_AUX, FUNCTION, END = 0xFB, 0xFE, 0xFA, 0xF7, 0xF5, 0xFF
_MODULE_LETTERS = f"{string.ascii_uppercase}{string.ascii_lowercase}{string.digits}-_"
_ITS_OWN = "Use the provider's snapshots, and take `redis` out of the policy file's backup strategy."


@dataclass
class Snapshot:
    """What a snapshot said of itself while it was read; complete once its stream has ended.

    Attributes:
        offset: how far the master was.
        keys: that it holds, by its own count.
        expiring: how many of them have a time to live.
    """

    offset: int
    keys: int = 0
    expiring: int = 0


@contextmanager
def snapshot(url: SecretStr, subject: str) -> Iterator[tuple[Snapshot, io.BufferedReader]]:
    """Have a master make a snapshot and send it; reading the stream to its end checks that all of it came.

    Raises:
        StoreUnavailable: the master refuses, breaks off, or does not send for a minute.
        AccessDenied: the user may not replicate.
    """
    parts = urlsplit(url.get_secret_value())
    try:
        with _connect(url) as wire, wire.makefile("rb") as file:
            _log_in(wire, file, parts.username, parts.password, subject)
            _call(wire, file, subject, b"REPLCONF", b"capa", b"eof")
            with suppress(errors.StoreUnavailable):  # before 7.0 there is none, and the snapshot comes all the same
                _call(wire, file, subject, b"REPLCONF", b"rdb-only", b"1")
            answer = _call(wire, file, subject, b"PSYNC", b"?", b"-1")
            match = re.fullmatch(r"FULLRESYNC \w+ (-?\d+)", answer)
            if not match:
                raise errors.StoreUnavailable("copy", subject, f"it answered {answer!r} to a replica")
            about = Snapshot(int(match[1]))
            try:
                stream = _Rdb(file, about, subject)
            except errors.StoreUnavailable:
                _refuse_ending_fields(url, subject)
                raise
            yield about, io.BufferedReader(stream, BLOCK)
    except OSError as exc:
        raise errors.StoreUnavailable("copy", subject, str(exc) or type(exc).__name__, "Is Redis up?") from exc


def _connect(url: SecretStr) -> socket.socket:
    parts, tls = urlsplit(url.get_secret_value()), tls_context(url)
    host = parts.hostname or "127.0.0.1"
    wire = socket.create_connection((host, parts.port or 6379), TIMEOUT_SECONDS)
    return tls.wrap_socket(wire, server_hostname=host) if tls else wire


def count_ending_fields(keyspace: Mapping[str, Any]) -> int:
    """Count the hashes with fields that end one by one, as Valkey tells them in INFO; Redis says nothing of its own."""
    spaces = [space for name, space in keyspace.items() if re.fullmatch(r"db\d+", name)]
    return sum(int(space.get("keys_with_volatile_items", 0)) for space in spaces)


def _refuse_ending_fields(url: SecretStr, subject: str) -> None:
    """Say why Valkey hung up: it has such hashes, and writes them in a format of its own, for its own kind alone."""
    with redis_mapped("look at", subject), closing(connect_node(url)) as client:
        count = count_ending_fields(client.info("keyspace"))
    if count:
        cause = f"it has {count} hashes with fields that end one by one (HEXPIRE), which Valkey sends to Valkey only"
        hint = "Let these hashes end as a whole (EXPIRE), or back the server up by its own snapshots."
        raise errors.Unsupported("copy", subject, cause, hint)


class _Rdb(io.RawIOBase):
    """The snapshot in a replication stream: of announced length, or up to a mark of forty bytes."""

    def __init__(self, file: IO[bytes], about: Snapshot, subject: str) -> None:
        super().__init__()
        self._file, self._about, self._subject = file, about, subject
        line = file.readline()
        while line == b"\n":  # the master is still writing its snapshot, and says that it lives
            line = file.readline()
        self._mark = line[5:].strip() if line.startswith(b"$EOF:") else b""
        if not line.startswith(b"$"):
            raise self._broken(f"it sent {line[:40]!r} for a snapshot")
        self._left = -1 if self._mark else int(line[1:])
        self._held = b""
        self._head = bytearray()
        self._is_over = False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if self._is_over:
            return 0
        block = self._marked() if self._mark else self._counted(len(buffer))
        if len(block) > len(buffer):
            block, self._held = block[: len(buffer)], block[len(buffer) :] + self._held
        if len(self._head) < HEAD_BYTES:
            self._head += block[: HEAD_BYTES - len(self._head)]
        if not block:
            self._is_over = True
            self._about.keys, self._about.expiring = _sizes(bytes(self._head), self._subject)
        buffer[: len(block)] = block
        return len(block)

    def _counted(self, wanted: int) -> bytes:
        block = self._file.read1(min(wanted, self._left)) if self._left else b""  # type: ignore[attr-defined]
        if self._left and not block:
            raise self._broken(f"{self._left} bytes of the snapshot did not come")
        self._left -= len(block)
        return cast(bytes, block)

    def _marked(self) -> bytes:
        """Hand out all but what may be the beginning of the mark at the end."""
        while self._mark and self._left:
            if self._held.endswith(self._mark):
                block, self._held, self._left = self._held[: -len(self._mark)], b"", 0
                return block
            if len(self._held) > len(self._mark):
                keep = len(self._held) - len(self._mark)
                block, self._held = self._held[:keep], self._held[keep:]
                return block
            more = self._file.read1(BLOCK)  # type: ignore[attr-defined]
            if not more:
                raise self._broken("it broke off before the end of the snapshot")
            self._held += more
        block, self._held = self._held, b""
        return block

    def _broken(self, cause: str) -> errors.StoreUnavailable:
        return errors.StoreUnavailable("copy", self._subject, cause, "Try again: another snapshot will be made.")


def _sizes(head: bytes, subject: str) -> tuple[int, int]:
    """Read the counts of keys and of expiring keys out of the beginning of a snapshot.

    Source: the RDB format's opcodes AUX, FUNCTION2, SELECTDB, RESIZEDB. An empty database has none of the last two.
    """
    if not head.startswith(b"REDIS"):
        raise errors.CorruptCopy("copy", subject, "what it sent is no snapshot")
    try:
        return _read_sizes(io.BytesIO(head[9:]), subject)
    except (ValueError, IndexError, OverflowError, struct.error):
        raise errors.CorruptCopy("copy", subject, "its snapshot does not say how many keys it holds") from None


def _read_sizes(reader: IO[bytes], subject: str) -> tuple[int, int]:
    while True:
        code = reader.read(1)
        if code == bytes([AUX]):
            _text(reader)
            _text(reader)
        elif code == bytes([FUNCTION]):
            _text(reader)
        elif code == bytes([SELECT_DB]):
            _length(reader)
        elif code == bytes([RESIZE_DB]):
            return _length(reader)[0], _length(reader)[0]
        elif code == bytes([END]):
            return 0, 0
        elif code == bytes([MODULE_AUX]):
            module = _length(reader)[0]  # nine letters of six bits, and ten bits of a version (module.c)
            name = "".join(_MODULE_LETTERS[module >> shift & 63] for shift in range(58, 9, -6))
            cause = f"it has data of the module {name}, which no proof or restore here could load"
            raise errors.Unsupported("copy", subject, cause, _ITS_OWN)
        else:
            raise ValueError(f"code {code!r}")


def _length(reader: IO[bytes]) -> tuple[int, bool]:
    first = reader.read(1)[0]
    kind = first >> 6
    if kind == 0:
        return first & 63, False
    if kind == 1:
        return (first & 63) << 8 | reader.read(1)[0], False
    if kind == 3:
        return first & 63, True
    return int(struct.unpack(">Q", reader.read(8))[0] if first & 1 else struct.unpack(">I", reader.read(4))[0]), False


def _text(reader: IO[bytes]) -> None:
    length, is_special = _length(reader)
    if not is_special:
        reader.read(length)
    elif length < 3:  # an integer of 1, 2 or 4 bytes
        reader.read(1 << length)
    else:  # compressed
        packed, _ = _length(reader)
        _length(reader)
        reader.read(packed)


def _log_in(wire: socket.socket, file: IO[bytes], user: str | None, password: str | None, subject: str) -> None:
    if not password:
        return
    words = [unquote(word).encode() for word in ([user] if user else []) + [password]]
    try:
        _call(wire, file, subject, b"AUTH", *words)
    except errors.StoreUnavailable as exc:
        raise errors.AccessDenied("copy", subject, exc.cause, "Check the password in TIERING_REDIS_URL.") from None


def _call(wire: socket.socket, file: IO[bytes], subject: str, *words: bytes) -> str:
    wire.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
    line = file.readline()
    while line == b"\n":
        line = file.readline()
    text = line.decode(errors="replace").strip()
    if text.startswith("-NOPERM") or text.startswith("-NOAUTH"):
        raise errors.AccessDenied("copy", subject, text[1:], "Give the user the rights of a replica: +psync +replconf.")
    if text.startswith("-ERR unknown command"):
        raise errors.Unsupported("copy", subject, "this service lets nobody replicate", _ITS_OWN)
    if not text.startswith("+"):
        cause = text[1:] if text else "it hung up"
        raise errors.StoreUnavailable("copy", subject, cause, "Is it a master, and not loading?")
    return text[1:]
