"""Take encrypted, deduplicated snapshots of the application data and the configuration.

A snapshot is a list of files and a table of chunks. The files are read as one stream and split by content-defined
chunking, so many small files make few objects, and a small change stores little. Every file is read each time, which
also detects corruption that leaves the modification time unchanged.

Chunks are compressed with zstd rather than gzip: it is smaller and several times faster, and has no timestamp in its
header that would make equal contents differ.

Symbolic links inside a directory are not followed, and a snapshot is not atomic. A file that changes while it is read
is read again. One that keeps changing is stored, and listed as `torn` in the backup's facts.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, astuple, dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path, PurePosixPath

from tiering.backup.catalogue import Catalogue, Progress, new_backup_id, no_progress
from tiering.backup.chunks import ChunkRange, ChunkWriter, chunk_prefix, corrupt_chunks
from tiering.backup.files.source_reading import read_trees, without_directories
from tiering.backup.hints import DAMAGED_BACKUP_HINT
from tiering.backup.listing import LIST, put_listing, read_listing
from tiering.backup.plan.source_inventory import describe_names, lacks_any
from tiering.backup.source_inventory import save_source_inventory
from tiering.backup.stores.file_tree import (
    DIRECTORY,
    FILE,
    LINK,
    RetryingReader,
    TreeNode,
    has_running_database,
    walk_tree,
)
from tiering.backup.vault.encrypted import Vault
from tiering.errors import CommitConflict, CorruptCopy
from tiering.model.backup import Backup, BackupKind, BackupState, ChunkTotals, StoredObject, StoreName
from tiering.model.text import plural

NAMED_MAX = 20


@dataclass(frozen=True, slots=True)
class SnapshotSources:
    """The directories, files and generated texts to include in one snapshot.

    Attributes:
        trees: directories or single files, keyed by their path in the snapshot.
        texts: generated files, keyed by path.
        left_out: describes what belongs in the snapshot, but could not be found.
    """

    trees: Mapping[str, Path] = field(default_factory=dict)
    texts: Mapping[str, bytes] = field(default_factory=dict)
    left_out: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class SnapshotEntry:
    """A file, directory or symbolic link in a file backup, with the chunks in which its contents are stored."""

    node: TreeNode
    pieces: tuple[ChunkRange, ...] = ()


def take_snapshot(
    catalogue: Catalogue, store: StoreName, sources: SnapshotSources, now: datetime, *, source: str = "main",
    progress: Progress = no_progress,
) -> Backup:  # fmt: skip
    """Take a snapshot of the application data or the configuration.

    Raises:
        LeaseHeld: another backup of this source is running.
        NotFound: a directory does not exist.
        AccessDenied: a file is not readable.
    """
    backup_id = new_backup_id(BackupKind.FULL, now)
    prefix = f"backups/{store}/{source}/{backup_id}/"
    with catalogue.lease(store, source, backup_id, now):
        writer = ChunkWriter(catalogue.vault, chunk_prefix(store, source), corrupt_chunks(catalogue, store, source))
        before = read_trees(sources.trees)
        stream = SourceStream(sources, progress)
        writer.put(stream.blocks())
        sizes = {node.path: node.size for _, node in stream.nodes if node.kind == FILE}
        before = without_directories(before, stream.databases)
        after = without_directories(read_trees(sources.trees), stream.databases) if lacks_any(before, sizes) else before
        after.unread += describe_names("files that kept changing, and may be inconsistent", stream.torn)
        node_pieces = writer.locate([(begin, node.size) for begin, node in stream.nodes])
        lines = (
            [asdict(node), list(map(astuple, pieces))]
            for (_, node), pieces in zip(stream.nodes, node_pieces, strict=True)
        )
        parts = put_listing(catalogue.vault, f"{prefix}{LIST}", writer.table, lines)
        facts: dict[str, object] = {
            "files": sum(node.kind == FILE for _, node in stream.nodes),
            "bytes": sum(node.size for _, node in stream.nodes),
            "new_bytes": writer.new_bytes,
            "digest": tree_digest(node for _, node in stream.nodes),
            "torn": stream.torn[:NAMED_MAX],
            "torn_count": len(stream.torn),
            "skipped": stream.skipped,
            "list_objects": len(parts),
        }
        if left_out := stream.list_left_out():
            facts["left_out"] = left_out
        snapshot = Backup(
            backup_id=backup_id,
            store=store,
            source=source,
            kind=BackupKind.FULL,
            parent_id=None,
            incarnation="files",
            began_at=now,
            ended_at=max(now, datetime.now(UTC)),
            begins="",
            ends="",
            objects=parts,
            facts=facts,
            chunks=ChunkTotals.of(writer.table),
        )
        snapshot = save_source_inventory(catalogue.vault, snapshot, before, after)
        catalogue.publish(snapshot)
    return snapshot


def backup_if_changed(
    catalogue: Catalogue, store: StoreName, sources: SnapshotSources, now: datetime, *, source: str = "main"
) -> Backup | None:
    """Back up the files unless they are identical to the newest usable backup, in which case return None."""
    snapshots = (
        entry.backup for entry in catalogue.newest_first(store, source) if entry.state is not BackupState.FAILED
    )
    newest = next((snapshot for snapshot in snapshots if not snapshot.is_dated_after(now)), None)
    if newest and tree_digest(read_nodes(sources)) == newest.facts["digest"]:
        return None
    return take_snapshot(catalogue, store, sources, now, source=source)


def read_nodes(sources: SnapshotSources) -> list[TreeNode]:
    """Read and hash all files that a backup would include, and return their descriptions. Nothing is uploaded."""
    stream = SourceStream(sources)
    for _ in stream.blocks():
        pass
    return [node for _, node in stream.nodes]


class SourceStream:
    """Concatenates the files of a backup into one byte stream, and records where each file starts.

    Attributes:
        nodes: Each file, directory or link that was read, with its offset in the stream.
        torn: The paths of the files that kept changing while they were read.
        skipped: The number of devices, sockets and pipes, which are not backed up.
        databases: The directories that were left out because a database server is using them.
    """

    def __init__(self, sources: SnapshotSources, progress: Progress = no_progress) -> None:
        self._sources = sources
        self._progress = progress
        self.nodes: list[tuple[int, TreeNode]] = []
        self.torn: list[str] = []
        self.skipped = 0
        self.databases: list[str] = []
        self._outside_links: list[str] = []
        self._done = 0
        self._made: set[str] = set()

    def blocks(self) -> Iterator[bytes]:
        """Yield the concatenated contents of all files in blocks.

        The attributes `nodes`, `torn` and `skipped` are complete only after the last block.
        """
        # Any top-level name adds the root directory, which even an empty snapshot needs.
        self._make_parents("x")
        for path, root in sorted(self._sources.trees.items()):
            self._make_parents(path)
            if root.is_file():
                yield from self._read_named_file(root, path)
                continue
            for entry in walk_tree(root, partial(self._leaves_out, root, path)):
                if entry is None:
                    self.skipped += 1
                    continue
                file_path, node = entry
                rebased_node = replace(node, path="/".join(part for part in (path, node.path) if part))
                if node.kind == LINK and not Path(os.path.realpath(file_path)).is_relative_to(root.resolve()):
                    self._outside_links.append(rebased_node.path)
                if node.kind == FILE:
                    yield from self._read_file(file_path, rebased_node)
                elif rebased_node.path not in self._made:
                    self._made.add(rebased_node.path)
                    self.nodes.append((self._done, rebased_node))
        for path, text in sorted(self._sources.texts.items()):
            self._make_parents(path)
            self.nodes.append(
                (self._done, replace(_file_node(path, len(text)), sha256=hashlib.sha256(text).hexdigest()))
            )
            self._done += len(text)
            yield text

    def list_left_out(self) -> list[str]:
        """Describe what the snapshot omits, such as sockets. Call this after `blocks` is exhausted."""
        left_out = [*self._sources.left_out, *describe_names("the targets of symbolic links", self._outside_links)]
        left_out += describe_names("the directories of running databases, which need their own backup", self.databases)
        if self.skipped:
            left_out.append(plural(self.skipped, "device, socket or pipe", "devices, sockets or pipes"))
        return left_out

    def _leaves_out(self, root: Path, path: str, directory: Path) -> bool:
        """Return whether to skip a directory of the tree `root`, and note it if so."""
        if not has_running_database(directory):
            return False
        self.databases.append(str(PurePosixPath(path, directory.relative_to(root))))
        return True

    def _read_named_file(self, file_path: Path, path: str) -> Iterator[bytes]:
        """Yield the bytes of an individually listed file; raise CommitConflict if it has disappeared.

        A symbolic link, as in a Kubernetes ConfigMap, is followed.
        """
        node_count = len(self.nodes)
        yield from self._read_file(file_path.resolve(), _file_node(path, 0))
        if len(self.nodes) == node_count:
            raise CommitConflict(
                "back up", str(file_path), "the file was removed or replaced during the backup", "Repeat the backup."
            )

    def _read_file(self, file_path: Path, node: TreeNode) -> Iterator[bytes]:
        offset = self._done
        file = RetryingReader(file_path, node)
        for block in file.blocks():
            self._done += len(block)
            self._progress(len(block), node.path)
            yield block
        if file.is_gone:
            return
        if file.node.is_torn:
            self.torn.append(node.path)
        # The stream also has the bytes of abandoned attempts, so the node points to the last attempt.
        self.nodes.append((offset + file.begin, file.node))

    def _make_parents(self, path: str) -> None:
        """Add entries for the parent directories of `path` to the backup, unless they are backed up anyway."""
        parts = path.split("/")[:-1]
        for parent in ["", *("/".join(parts[: end + 1]) for end in range(len(parts)))]:
            if parent not in self._made and parent not in self._sources.trees:
                self._made.add(parent)
                self.nodes.append((self._done, TreeNode(parent, DIRECTORY, 0o700, 0, 0, 0)))


def _file_node(path: str, size: int) -> TreeNode:
    return TreeNode(path, FILE, 0o600, 0, 0, 0, size)


def tree_digest(nodes: Iterable[TreeNode]) -> str:
    """Hash a tree's paths, kinds, permissions, contents and link targets. Times and owners are excluded."""
    fields = []
    for node in nodes:
        permissions = 0 if node.kind == "link" else node.mode & 0o777
        fields.append((node.path, node.kind, permissions, node.sha256, node.target))
    return hashlib.sha256(json.dumps(sorted(fields)).encode()).hexdigest()


def read_snapshot_listing(vault: Vault, backup: Backup) -> tuple[list[StoredObject], list[SnapshotEntry]]:
    """Read a snapshot's chunk table and file list; raise CorruptCopy if they are damaged."""
    table, lines = read_listing(vault, backup)
    try:
        entries = []
        for node, pieces in lines:
            ranges = tuple(ChunkRange(*piece) for piece in pieces)
            entries.append(SnapshotEntry(TreeNode(**node), ranges))
        return table, entries
    except (ValueError, TypeError) as exc:
        raise CorruptCopy(
            "read", backup.backup_id, f"the backup's file list cannot be parsed: {exc}", DAMAGED_BACKUP_HINT
        ) from exc
