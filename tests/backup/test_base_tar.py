"""Extracting a base backup yields every file unchanged, or an error. `tarfile` writes the test input."""

from __future__ import annotations

import io
import json
import random
import tarfile
from hashlib import sha256
from pathlib import Path

import google_crc32c
import pytest

from tiering import errors
from tiering.backup.stores.postgres.base_tar import HashedTar, unpack_backup
from tiering.backup.stores.postgres.manifest import MANIFEST_NAME, verify_directory

SEED = 20261217
SIZES = (0, 1, 511, 512, 513, (1 << 20) - 1, 1 << 20, (1 << 20) + 1)


def files() -> dict[str, bytes]:
    dice = random.Random(SEED)
    return {f"base/{number}/{size}": dice.randbytes(size) for number, size in enumerate(SIZES)} | {"global/é": b"x"}


def sha256_of(data: bytes) -> str:
    return sha256(data).hexdigest()


def crc32c_of(data: bytes) -> str:
    """Encode it as PostgreSQL does on a little-endian machine."""
    return google_crc32c.value(data).to_bytes(4, "little").hex()


def manifest_of(contents: dict[str, bytes], algorithm: str = "SHA256") -> bytes:
    hashed = {"SHA256": sha256_of, "CRC32C": crc32c_of}[algorithm]
    told = [
        {"Path": path, "Size": len(data), "Checksum-Algorithm": algorithm, "Checksum": hashed(data)}
        for path, data in contents.items()
    ]
    ranges = [{"Timeline": 1, "Start-LSN": "0/2000028", "End-LSN": "0/2000120"}]
    head = json.dumps({"PostgreSQL-Backup-Manifest-Version": 2, "Files": told, "WAL-Ranges": ranges})[:-1] + ",\n"
    return f'{head}"Manifest-Checksum": "{sha256(head.encode()).hexdigest()}"}}\n'.encode()


def tar_of(contents: dict[str, bytes], *others: tarfile.TarInfo) -> bytes:
    """Write a stream as it is stored: the manifest is the last file."""
    return archive_of(contents | {MANIFEST_NAME: manifest_of(contents)}, *others)


def archive_of(contents: dict[str, bytes], *others: tarfile.TarInfo) -> bytes:
    """Write a stream as PostgreSQL does, with directories before their contents."""
    body = io.BytesIO()
    with tarfile.open(fileobj=body, mode="w", format=tarfile.USTAR_FORMAT) as archive:
        for folder in sorted({str(parent) for path in contents for parent in Path(path).parents} - {"."}):
            directory = tarfile.TarInfo(f"./{folder}")
            directory.type = tarfile.DIRTYPE
            archive.addfile(directory)
        for path, data in contents.items():
            member = tarfile.TarInfo(path)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
        for member in others:
            archive.addfile(member)
    return body.getvalue()


def test_every_file_is_extracted_unchanged(tmp_path: Path) -> None:
    print(f"seed {SEED}")
    unpack_backup(io.BytesIO(tar_of(files())), manifest_of(files()), tmp_path, "backup")
    there = {path.relative_to(tmp_path).as_posix(): path for path in tmp_path.rglob("*") if path.is_file()}
    assert {name: path.read_bytes() for name, path in there.items() if name != MANIFEST_NAME} == files()
    assert {path.stat().st_mode & 0o777 for path in there.values()} == {0o600}
    assert {path.stat().st_mode & 0o777 for path in tmp_path.rglob("*") if path.is_dir()} == {0o700}


def link() -> tarfile.TarInfo:
    found = tarfile.TarInfo("pg_tblspc/1")
    found.type = tarfile.SYMTYPE
    found.linkname = "/etc"
    return found


@pytest.mark.parametrize(
    ("stream", "said"),
    [
        (tar_of(files())[:-9000], "is truncated"),
        (tar_of(files())[: 512 * 3], "is truncated"),
        (b"", "is truncated"),
        (random.Random(SEED).randbytes(9000), "not a PostgreSQL tar stream"),
        (tar_of(files(), link()), "neither file nor directory"),
        (tar_of(files(), tarfile.TarInfo("../out")), "points outside"),
        (tar_of(files(), tarfile.TarInfo("/out")), "points outside"),
        (tar_of(files(), tarfile.TarInfo("more")), "more is not in the manifest"),
        (tar_of({**files(), "global/é": b"y"}), "differs from the separate copy"),
    ],
    ids=["cut", "cut early", "empty", "noise", "link", "out", "root", "more", "changed"],
)
def test_malformed_backup_is_refused(tmp_path: Path, stream: bytes, said: str) -> None:
    with pytest.raises(errors.CorruptCopy, match=said):
        unpack_backup(io.BytesIO(stream), manifest_of(files()), tmp_path / "in", "backup")
    assert not (tmp_path / "out").exists()


def backed_up(stream: bytes, manifest: bytes, size: int = 100 * 512) -> tuple[bytes, bytes]:
    """Return the stored form of a server's stream, and the separately stored manifest."""
    told: list[int] = []
    tar = HashedTar(told.append, "backup")
    data = memoryview(stream)
    kept = b"".join(tar.consume_block(data[at : at + size]) for at in range(0, len(data), size))
    assert sum(told) == len(kept)
    return kept + tar.finish(manifest), manifest


@pytest.mark.parametrize("size", [512, 1 << 18, 1 << 20, 1 << 30])
def test_backup_is_stored_with_its_manifest(tmp_path: Path, size: int) -> None:
    stored, manifest = backed_up(archive_of(files()), manifest_of(files(), "CRC32C"), size)
    with tarfile.open(fileobj=io.BytesIO(stored)) as archive:
        assert archive.getnames()[-1] == MANIFEST_NAME
    unpack_backup(io.BytesIO(stored), manifest, tmp_path, "backup")
    assert {name: (tmp_path / name).read_bytes() for name in files()} == files()
    assert (tmp_path / MANIFEST_NAME).read_bytes() == manifest


@pytest.mark.parametrize(
    ("stream", "manifest", "said"),
    [
        (
            archive_of(files() | {"global/é": b"y"}),
            manifest_of(files(), "CRC32C"),
            "global/é differs from what the server read",
        ),
        (archive_of(files()), manifest_of(files() | {"lost": b""}, "CRC32C"), "lost differs from what the server read"),
        (archive_of(files()), manifest_of(files(), "CRC32C").replace(b"base", b"case", 1), "own checksum"),
        (archive_of(files())[:-11_000], manifest_of(files(), "CRC32C"), "is truncated"),
        (archive_of(files())[:100_100], manifest_of(files(), "CRC32C"), "is truncated"),
        (b"", manifest_of({}, "CRC32C"), "is truncated"),
    ],
    ids=["changed", "missing", "manifest", "cut", "cut in a block", "none"],
)
def test_stream_that_differs_from_the_manifest_is_refused(stream: bytes, manifest: bytes, said: str) -> None:
    with pytest.raises(errors.CorruptCopy, match=said):
        backed_up(stream, manifest)


@pytest.mark.parametrize("algorithm", ["CRC32C", "SHA256"])
def test_changed_byte_is_found_in_the_stream_and_on_disk(tmp_path: Path, algorithm: str) -> None:
    manifest = manifest_of(files(), algorithm)
    stream = archive_of(files() | {"global/é": b"y", MANIFEST_NAME: manifest})
    with pytest.raises(errors.CorruptCopy, match="global/é has a wrong checksum"):
        unpack_backup(io.BytesIO(stream), manifest, tmp_path, "backup")
    with pytest.raises(errors.CorruptCopy, match="global/é has a wrong checksum"):
        verify_directory(tmp_path, "backup")
    (tmp_path / "global/é").write_bytes(b"x")
    assert verify_directory(tmp_path, "backup").files.keys() == files().keys()


def test_large_file_is_checked_and_extracted(tmp_path: Path) -> None:
    contents = {"large": random.Random(SEED).randbytes(1_000_003) * 40}
    stored, manifest = backed_up(archive_of(contents), manifest_of(contents, "CRC32C"))
    for directory in (None, tmp_path):
        unpack_backup(io.BytesIO(stored), manifest, directory, "backup")
    assert (tmp_path / "large").read_bytes() == contents["large"]
