"""Restore snapshots of directories, and prove them: read every part, bring everything back, compare."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from tiering.backup.catalogue import Progress, no_progress
from tiering.backup.chunks import ChunkReader
from tiering.backup.files.take import Sources, digest_of, list_of, read_nodes
from tiering.backup.stores.file_tree import FILE, TreeWriter
from tiering.backup.vault.encrypted import Vault
from tiering.errors import VerificationError
from tiering.model.backup import Backup


@dataclass(frozen=True, slots=True)
class RestoredFiles:
    """What was brought back.

    Attributes:
        left_out: links that lead out of the directory, or may.
        torn: files that were changing when they were backed up.
    """

    files: int
    size_bytes: int
    left_out: tuple[str, ...]
    torn: tuple[str, ...]


def restore(
    vault: Vault,
    backup: Backup,
    into: Path,
    *,
    outside_links: bool = False,
    progress: Progress = no_progress,
) -> RestoredFiles:
    """Write a snapshot into a directory that is empty or does not exist.

    Links that lead out of the directory are made only with `outside_links`.

    Raises:
        AlreadyExists: there is something in the directory.
        CorruptCopy: a part is not what was stored; what was written by then is right, but not all.
        StoreFull: no room.
    """
    table, listed = list_of(vault, backup)
    with TreeWriter(into) as tree, ChunkReader(vault, table) as reader:
        for item in listed:
            tree.add(item.node, reader.read(item.pieces))
            progress(item.node.size, item.node.path)
        left_out = tree.finish(outside_links=outside_links)
    files = [item.node for item in listed if item.node.kind == FILE]
    torn = tuple(node.path for node in files if node.is_torn)
    return RestoredFiles(len(files), sum(node.size for node in files), tuple(left_out), torn)


def check(backup: Backup, directory: Path) -> None:
    """Read a restored directory and compare it with what the snapshot says of itself.

    Raises:
        VerificationError: it is another.
    """
    nodes = read_nodes(Sources({"": directory}))
    if digest_of(nodes) != backup.facts["digest"]:
        files = sum(node.kind == FILE for node in nodes)
        cause = f"{files} files are there, the snapshot has {backup.facts['files']}, and they are not the same"
        raise VerificationError("check", backup.backup_id, cause, "Choose another backup: `tiering backups`.")
