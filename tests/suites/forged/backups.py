"""Forged vault objects (backups, WAL, oplog and receipts), and their readers."""

from __future__ import annotations

import hashlib
import io
import json
import random
import struct
import tempfile
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Any

import bson
import pyarrow as pa
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from pydantic import SecretStr

from tests.suites.forged.forgery import NOW, Forge, Kind, cut, forged_json, large
from tests.support.directory_objects import DirectoryObjects
from tiering.backup.catalogue import Catalogue
from tiering.backup.listing import read_listing
from tiering.backup.records import RECORDS_PREFIX, UPLOADED, backup_to_json
from tiering.backup.stores.mongo import layout
from tiering.backup.stores.postgres.base_tar import unpack_backup
from tiering.backup.stores.postgres.manifest import parse_manifest
from tiering.backup.stores.postgres.wal import read_segment_file
from tiering.backup.vault import encrypted as vaults
from tiering.model.backup import Backup, BackupKind, StoredObject, StoreName
from tiering.recovery.baseline import PREFIX, read_newest
from tiering.recovery.evidence import EvidenceSigner, verify_evidence_record
from tiering.stores.bson.batches import document_ids
from tiering.stores.mongo.server.entries import affected_documents, merge_entries, parse_entry
from tiering.stores.redis.snapshot import _parse_key_counts

# -- the vault ----------------------------------------------------------------------------------------------------

KEYS = vaults.Keyring(SecretStr(b64encode(bytes(range(32))).decode()))


def sealed(name: str, frames: list[tuple[int, int, bytes]]) -> bytes:
    """Encrypt frames of (codec, stated size, compressed bytes) as the vault does, without validating them."""
    key_id, master = KEYS.newest_key()
    header = vaults.HEADER.pack(vaults.MAGIC, key_id, bytes(16))
    cipher = AESGCM(vaults._object_key(master, bytes(16)))
    body = header
    for number, (way, size, packed) in enumerate(frames):
        last = vaults.LAST_FRAME_BIT if number == len(frames) - 1 else 0
        head = vaults.FRAME.pack(len(packed) + vaults.TAG_BYTES | last, way, size)
        body += head + cipher.encrypt(vaults._nonce(number), packed, header + head + name.encode())
    return body


def forged_vault(name: str) -> tuple[Forge, ...]:
    """Forge a vault object with the right key: sizes, codecs, and endless frames."""
    zstd = pa.Codec("zstd")
    whole = zstd.compress(bytes(vaults.FRAME_BYTES), asbytes=True)

    def stated(chance: random.Random) -> bytes:
        return sealed(name, [(chance.randrange(3), chance.randrange(2**23, 2**32), whole)])

    def inner(chance: random.Random) -> bytes:
        return sealed(name, [(2, 4096, struct.pack("<I", chance.randrange(2**24, 2**32)) + whole)])

    def way(chance: random.Random) -> bytes:
        return sealed(name, [(chance.randrange(3, 256), 4096, whole)])

    def less(chance: random.Random) -> bytes:
        return sealed(name, [(chance.choice((0, 1)), chance.randrange(2**20), whole)])

    def bomb(chance: random.Random) -> bytes:
        return sealed(name, [(1, vaults.FRAME_BYTES, whole)] * chance.randrange(20, 200))

    return cut(sealed(name, [(0, 4, b"text")])), stated, inner, way, less, bomb


def in_vault(directory: Path, name: str, data: bytes, plain: bool = True) -> Catalogue:
    """Store an object in a new vault, either as it is or encrypted."""
    objects = DirectoryObjects(Path(tempfile.mkdtemp(dir=directory)))
    vault = vaults.Vault(objects, KEYS)
    if plain:
        vault.put(name, data)
    else:
        objects.put_new(name, io.BytesIO(data), len(data), hashlib.sha256(data).hexdigest())
    return Catalogue(vault)


def a_backup(objects: tuple[StoredObject, ...], **facts: object) -> Backup:
    """Describe a backup of these objects."""
    name = "20261218T000000Z-full-0a1b2c"
    return Backup(name, StoreName.LAKE, "main", BackupKind.FULL, None, "x", NOW, NOW, "", "", objects, facts)


def read_chunk_list(directory: Path, data: bytes) -> object:
    """Read the list of a backup that holds these bytes."""
    catalogue = in_vault(directory, "list.00000", data)
    stored = StoredObject("list.00000", len(data), 1 << 20, "")
    table, lines = read_listing(catalogue.vault, a_backup((stored,), list_objects=1))
    return table, list(lines)


# -- PostgreSQL ---------------------------------------------------------------------------------------------------


def manifest(files: dict[str, bytes], change: Callable[[dict[str, Any]], object] = lambda told: None) -> bytes:
    """Write a backup manifest with a checksum that is right."""
    listed = [
        {"Path": path, "Size": len(data), "Checksum-Algorithm": "SHA256", "Checksum": hashlib.sha256(data).hexdigest()}
        for path, data in files.items()
    ]
    ranges = [{"Timeline": 1, "Start-LSN": "0/2000028", "End-LSN": "0/2000120"}]
    told = {"PostgreSQL-Backup-Manifest-Version": 2, "System-Identifier": 7, "Files": listed, "WAL-Ranges": ranges}
    change(told)
    head = json.dumps(told).removesuffix("}").encode() + b",\n"
    return head + f'"Manifest-Checksum": "{hashlib.sha256(head).hexdigest()}"}}\n'.encode()


def forged_manifest() -> tuple[Forge, ...]:
    """Forge a manifest whose own checksum is right."""

    def odd(chance: random.Random) -> bytes:
        key = chance.choice(("Files", "WAL-Ranges", "PostgreSQL-Backup-Manifest-Version"))
        return manifest(FILES, lambda told: told.update({key: chance.choice((1 << 70, "x", [1], [{}], [[]]))}))

    def odd_file(chance: random.Random) -> bytes:
        change = chance.choice(({"Size": "many"}, {"Size": -5}, {"Encoded-Path": "zz"}, {"Checksum-Algorithm": "NONE"}))
        return manifest(FILES, lambda told: told["Files"][0].update(change))

    def deep(chance: random.Random) -> bytes:
        depth = chance.randrange(5_000, 100_000)
        return manifest(FILES).replace(b'"WAL-Ranges"', b'"a": ' + b"[" * depth + b"]" * depth + b', "WAL-Ranges"')

    return cut(manifest(FILES)), odd, odd_file, deep


FILES = {"PG_VERSION": b"18\n", "base/1/1259": bytes(8192)}


def tar_member(name: str, data: bytes, size: bytes = b"", kind: bytes = b"0") -> bytes:
    """Write a file as it stands in a base backup, perhaps with another size in front."""
    header = bytearray(512)
    header[: len(name)] = name.encode()
    header[124:136] = size or b"%011o\0" % len(data)
    header[156:157] = kind
    header[257:262] = b"ustar"
    return bytes(header) + data + bytes(-len(data) % 512)


def base_tar(**odd: bytes) -> bytes:
    """Write a base backup, the first file perhaps an odd one."""
    data = b"".join(tar_member(name, data, **(odd if name == "PG_VERSION" else {})) for name, data in FILES.items())
    return data + tar_member("backup_manifest", manifest(FILES)) + bytes(1024)


def forged_tar() -> tuple[Forge, ...]:
    """Forge a base backup: files that are larger than listed, sizes that are none."""

    def sized(chance: random.Random) -> bytes:
        return base_tar(
            size=chance.choice(
                (b"%011o\0" % chance.randrange(2**20, 2**33), b"\x80" + large(chance).to_bytes(11, "big"))
            )
        )

    def odd(chance: random.Random) -> bytes:
        return base_tar(size=chance.choice((b"no number   ", b"\xff" * 12, b"-0000000001\0", b"99999999999\0")))

    def other(chance: random.Random) -> bytes:
        return base_tar(kind=bytes(chance.choice((b"1", b"2", b"L", b"S", b"x"))))

    return lambda chance: base_tar()[: chance.randrange(1, len(base_tar()) - 1024)], sized, odd, other


def log_segment(stated: int = 1 << 20, begins: int = 1 << 20) -> bytes:
    """Build a WAL segment file."""
    return struct.pack("<HHIQI4xQII", 0xD11A, 2, 1, begins, 0, 7, stated, 8192) + bytes((1 << 20) - 40)


def read_log_segment(directory: Path, data: bytes) -> object:
    """Read a segment file as archive_command gives it."""
    path = directory / "000000010000000000000001"
    path.write_bytes(data)
    return read_segment_file(path)


# -- MongoDB ------------------------------------------------------------------------------------------------------


def oplog() -> bytes:
    """Write some entries."""
    change = {"op": "i", "ns": "a.b", "wall": NOW}
    entries = [{"ts": bson.Timestamp(at, 1), "o": {"_id": at, "text": "x" * 50}, **change} for at in range(1, 40)]
    return b"".join(map(bson.encode, entries))


def forged_bson(real: bytes) -> tuple[Forge, ...]:
    """Forge documents: lengths of them and in them, and documents in documents."""
    first = int.from_bytes(real[:4], "little")

    def stated(chance: random.Random) -> bytes:
        return struct.pack("<i", chance.choice((-1, 4, chance.randrange(2**27, 2**31)))) + real[4:]

    def inner(chance: random.Random) -> bytes:
        at = real.index(b"\x02text\0", chance.randrange(0, len(real) - 3 * first)) + 6
        return real[:at] + struct.pack("<i", chance.choice((0, -7, 2**31 - 1, 2**20))) + real[at + 4 :]

    def deep(chance: random.Random) -> bytes:
        body = b"\x05\0\0\0\0"
        for _ in range(chance.randrange(200, 2_000)):
            body = struct.pack("<i", len(body) + 8) + b"\x03o\0" + body + b"\0"
        return body

    def zeros(chance: random.Random) -> bytes:
        return real + bytes(chance.randrange(2**20, 2**26))

    return cut(real[:first]), stated, inner, deep, zeros


def read_dump(data: bytes) -> object:
    """Read a dump as a restore does."""
    return [len(document_ids(batch)) for batch in layout.split_batches(io.BytesIO(data))]  # type: ignore[arg-type]


def read_oplog(data: bytes) -> object:
    """Read a range as a restore does."""
    entries = merge_entries([data])
    return [parse_entry(raw) for _, raw in entries], affected_documents(raw for _, raw in entries)


def forged_snapshot(real: bytes) -> tuple[Forge, ...]:
    """Forge the beginning of a Redis snapshot: lengths of its texts."""

    def long(chance: random.Random) -> bytes:
        return real[:10] + b"\x81" + struct.pack(">Q", large(chance)) + real[11:]

    return lambda chance: real[: chance.randrange(1, 14)], long


def kinds(directory: Path) -> dict[str, Callable[[], Kind]]:
    """List what is stored in the vault, or on its way there; some readers need a directory."""
    backup = backup_to_json(a_backup((StoredObject("a", 5, 50, ""), StoredObject("b", 7, 50, ""))))
    place = f"{RECORDS_PREFIX}lake/main/20261218T000000Z-full-0a1b2c/{UPLOADED}"
    names = b'[["chunk", 5, 50]]'
    line = b'\n["lake", "key", "1", "e", 5, "2026-12-18", true, false, "", "", [[0, 0, 5]]]'
    lines = names + line
    signer = EvidenceSigner.from_secret(bytes(32))
    receipt = json.dumps(signer.sign({"ok": True})).encode()
    expected = json.dumps({"site": {"lake_bucket": "a"}, "shapes": {}, "taken_at": NOW.isoformat()}).encode()
    at = f"{PREFIX}20261218T000000000000Z.json"
    shapes = b'[["a",{"indexes":[],"uuid":"","collectionName":"b","type":"collection","options":{}}]]'
    dump = b"".join(bson.encode({"_id": number, "text": "x" * 50}) for number in range(40))
    snapshot = b"REDIS0012\xfa\x09redis-ver\x058.2.3\xfe\x00\xfb\x05\x01"

    return {
        "object of the vault": lambda: Kind(
            sealed("x", [(0, 4, b"text")]),
            forged_vault("x"),
            lambda data: in_vault(directory, "x", data, plain=False).vault.read("x"),
        ),
        "record of a backup": lambda: Kind(
            backup,
            forged_json(backup, "size_bytes", "stored_bytes"),
            lambda data: in_vault(directory, place, data).entry("20261218T000000Z-full-0a1b2c"),
        ),
        "list of a backup": lambda: Kind(
            lines,
            (cut(lines, len(names) + 2), *forged_json(lines)[1:3]),
            lambda data: read_chunk_list(directory, data),
        ),
        "manifest of PostgreSQL": lambda: Kind(
            manifest(FILES), forged_manifest(), lambda data: parse_manifest(data, "manifest")
        ),
        "base backup": lambda: Kind(
            base_tar(), forged_tar(), lambda data: unpack_backup(io.BytesIO(data), manifest(FILES), None, "base")
        ),
        "segment of the log": lambda: Kind(
            log_segment(),
            (cut(log_segment()), lambda chance: log_segment(chance.choice((0, 3, 2**21, 2**31, 2**32 - 1)))),
            lambda data: read_log_segment(directory, data),
        ),
        "dump": lambda: Kind(dump, forged_bson(dump), read_dump),
        "shapes of collections": lambda: Kind(shapes, forged_json(shapes)[:3], layout.shapes_from_json),
        "oplog": lambda: Kind(oplog(), forged_bson(oplog()), read_oplog),
        "Redis snapshot": lambda: Kind(
            snapshot, forged_snapshot(snapshot), lambda data: _parse_key_counts(data, "snapshot")
        ),
        "receipt of evidence": lambda: Kind(
            receipt, forged_json(receipt), lambda data: verify_evidence_record(data, [signer.public_key])
        ),
        "description of a site": lambda: Kind(
            expected, forged_json(expected), lambda data: read_newest(in_vault(directory, at, data).vault)
        ),
    }
