"""Copy a lake from a directory to a bucket or to another directory, for `tiering lake move`.

The first pass copies while other processes go on writing. The directory is then sealed against writes, and a second
pass copies what has changed. Every copy is downloaded and compared with its original. After that the directory refuses
all use, and a reconciliation points the ledger and the Iceberg tables to the new location.

The directory records how far the move has come (`LakeMove`), so that the same command resumes it after a crash. None of
its files is deleted. The move's random token is in that record and in the target, because the same address may belong
to somebody else by the time the move is resumed.
"""

from __future__ import annotations

import hashlib
import io
import secrets
import shlex
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from tiering import errors
from tiering.lifecycle import Operation, begin_operation
from tiering.lifecycle.integrity import declare_divergence, require_reconciled
from tiering.model.batching import batched
from tiering.model.buckets import IF_NONE_MATCH, location_url
from tiering.onboarding import require_capable_buckets
from tiering.stores.objects.backups import is_same_location
from tiering.stores.objects.lake_directory import LakeDirectory, LakeMove, MovePhase
from tiering.stores.opening import Stores
from tiering.stores.owner.plan import LAKE, PREFIX
from tiering.stores.ports import Bucket, ObjectStat

OPERATION = "move the lake to"
_TOKENS = "_moves/"
_NEW_TARGET_HINT = "Choose a new prefix, bucket or directory."
_LANES = 4
_BATCH_OBJECTS = 256

Progress = Callable[[int], None]
"""A callback that receives the number of objects that have just been verified."""


@dataclass(frozen=True, slots=True)
class CopiedLake:
    """The number and size of the objects whose copies this run has verified."""

    objects: int = 0
    size_bytes: int = 0


def copy_lake(stores: Stores, target: Bucket, actor: str, progress: Progress = lambda _: None) -> CopiedLake:
    """Make `target` a verified copy of the lake, retire its directory, and pause moves until a reconciliation.

    Repeating the call is safe. Once the directory is retired, it does nothing.

    Raises:
        Unsupported: The lake is not a directory, or the target lacks a feature.
        BadArgument: The target is not empty, or overlaps the lake.
        NotOwner: The target is no longer the copy that this move has made.
        CorruptCopy: A file of the lake is damaged, or a copy differs from its original.
    """
    if not isinstance(stores.objects, LakeDirectory):
        hint = "Copy the bucket with your provider's tools, change the setting, and run `tiering reconcile`."
        raise errors.Unsupported(OPERATION, target.location(""), "only a lake in a directory can be moved", hint)
    source = stores.objects.with_guard(None)
    target = target.with_guard(None)
    move = LakeMove(location_url(target.bucket), target.endpoint.url, MovePhase.COPYING, secrets.token_hex(16))

    with begin_operation(stores, Operation.RECONCILE, actor):
        earlier_move = source.read_move()
        is_resumed = False
        if earlier_move and (earlier_move.target, earlier_move.endpoint) == (move.target, move.endpoint):
            is_resumed = _has_token(target, earlier_move)
            # The target may have newer objects by now, which another pass would delete, and a new copy would lack.
            if earlier_move.phase is MovePhase.COPIED:
                if not is_resumed:
                    raise _lost_copy_error(source, move)
                return CopiedLake()
        source.require_bucket()
        stores.ownership.require("move the lake", [LAKE], [LAKE])
        if earlier_move is None or earlier_move.phase is MovePhase.COPYING:
            require_reconciled(stores, "move the lake", [LAKE])
        if earlier_move and is_resumed:
            move = earlier_move
        else:
            _prepare_target(source, target, stores.ownership.installation_id())
            # After a crash between these two writes, the target is still empty, so the move starts again.
            source.record_move(move)
            target.put_new(_TOKENS + move.token, io.BytesIO(), 0, hashlib.sha256().hexdigest())

        verified: dict[str, ObjectStat] = {}
        copy = partial(_copy_changes, source, target, _TOKENS + move.token, verified, stores.scratch_dir, progress)
        copy(with_claims=False)
        source.record_move(replace(move, phase=MovePhase.SEALED))
        copy(with_claims=False)
        # Moves and the sweep must wait until the ledger names the new location.
        declare_divergence(stores, "the lake is being moved")
        # The claims go last: without them, nobody who is given the target's address too early can use it.
        copy(with_claims=True)
        source.record_move(replace(move, phase=MovePhase.COPIED))
    return CopiedLake(len(verified), sum(stat.size for stat in verified.values()))


def _has_token(target: Bucket, move: LakeMove) -> bool:
    try:
        return any(stat.key == _TOKENS + move.token for stat in target.list(_TOKENS))
    except errors.NotFound:
        return False
    except errors.StoreUnavailable:
        if isinstance(target, LakeDirectory):  # it is missing, or is not a lake
            return False
        raise


def _lost_copy_error(source: LakeDirectory, move: LakeMove) -> errors.NotOwner:
    hint = (
        f"If its disk is not mounted, mount it, and run `tiering lake move {shlex.quote(move.target)}`. If the copy is "
        f"lost, return to the old directory: delete the file {source.move_file}, and run `tiering reconcile`."
    )
    return errors.NotOwner(OPERATION, move.target, "the finished copy of the lake is no longer there", hint)


def _prepare_target(source: LakeDirectory, target: Bucket, installation_id: str) -> None:
    """Create the target if it is missing, and check that it is empty and can hold a lake."""
    if is_same_location(source, target):
        raise errors.BadArgument(OPERATION, target.location(""), "this location overlaps the lake", _NEW_TARGET_HINT)
    if isinstance(target, LakeDirectory):
        target.initialize()
    elif not target.describe_bucket()[0]:
        target.ensure_bucket(versioned=target.endpoint.create_only == IF_NONE_MATCH)
    if any(target.list()):
        raise errors.BadArgument(OPERATION, target.location(""), "this location is not empty", _NEW_TARGET_HINT)
    require_capable_buckets({LAKE: target}, installation_id)


def _copy_changes(
    source: LakeDirectory,
    target: Bucket,
    token_key: str,
    verified: dict[str, ObjectStat],
    scratch_dir: Path | None,
    progress: Progress,
    *,
    with_claims: bool,
) -> None:
    """Give the target the objects that the source has now. `verified` has the originals of the known copies, by key."""
    originals = {stat.key: stat for stat in source.list()}
    copied_keys = {stat.key for stat in target.list()}
    if token_key not in copied_keys:
        cause = "this location was emptied or replaced during the move"
        raise errors.NotOwner(OPERATION, target.location(""), cause, "Run the command again.")
    copied_keys.remove(token_key)
    for key in copied_keys:
        # Claims and tokens never change, so one that differs from the source's was written by somebody else.
        if key.startswith((PREFIX, _TOKENS)) and (key not in originals or target.digest(key) != source.digest(key)):
            cause = "another installation has begun to use this location"
            raise errors.NotOwner(OPERATION, target.location(""), cause, _NEW_TARGET_HINT)
    changed = [stat for key, stat in originals.items() if verified.get(key) != stat or key not in copied_keys]
    changed = [stat for stat in changed if with_claims or not stat.key.startswith(PREFIX)]

    def copy(stat: ObjectStat) -> bool:
        return _copy_object(source, target, stat.key, scratch_dir, may_exist=stat.key in copied_keys)

    with ThreadPoolExecutor(_LANES, "copy") as pool:
        for batch in batched(changed, _BATCH_OBJECTS):
            for stat, is_copied in zip(batch, pool.map(copy, batch), strict=True):
                if is_copied:
                    verified[stat.key] = stat
                progress(1)

    # The sweep or an erasure has deleted these since they were copied. The target was empty before the move.
    deleted_keys = copied_keys - originals.keys()
    target.delete(deleted_keys)
    for key in deleted_keys:
        verified.pop(key, None)


def _copy_object(source: LakeDirectory, target: Bucket, key: str, scratch_dir: Path | None, *, may_exist: bool) -> bool:
    """Copy an object unless the target has its bytes, and read the copy back. Return False if the original is gone."""
    with tempfile.TemporaryFile(dir=scratch_dir) as file:
        try:
            source.fetch(key, file)
        except errors.NotFound:
            return False
        size = file.tell()
        file.seek(0)
        sha256 = hashlib.file_digest(file, "sha256").hexdigest()
        if may_exist and target.digest(key) == sha256:
            return True
        target.put_intact(key, file, size, sha256, None)
    if target.digest(key) != sha256:
        cause = "the copy differs from its original when it is read back"
        raise errors.CorruptCopy("copy to", target.location(key), cause, "Check that store, and run the command again.")
    return True
