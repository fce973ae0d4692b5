"""Keep a restored backup (a "side copy") running, so that the next attempt at a repair can reuse it.

Temporary servers last only as long as the process that restored them. The restore therefore runs in a detached
background process, called the keeper. If the keeper is killed, its servers are cleaned up like any other abandoned
temporary servers.

The keeper describes its servers in a private manifest file. The file's modification time is set to the time at which
the servers are to be removed. A repair locks the manifest while it uses the servers. While the manifest is locked, the
servers are removed only if an erasure of personal data requires it.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import datetime
from hashlib import sha256
from pathlib import Path
from typing import Any, BinaryIO

from pydantic import SecretStr

from tiering import errors
from tiering.backup import RestoredStore
from tiering.context import open_current_stores
from tiering.embedded import remove_abandoned, scratch_directory
from tiering.model.backup import StoreName
from tiering.process.files import try_lock
from tiering.repair.restore import restore_stores
from tiering.settings import Settings, load_settings
from tiering.stores.ledger.erasures import has_erasure_since
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.side_copies import register_side_copy

POLL_SECONDS = 1.0
HANDOVER_SECONDS = 60.0
"""How long a newly restored backup is kept running until the repair that asked for it starts to use it."""
PREFIX = "tiering-scratch-kept-"


@contextmanager
def borrow_kept_copy(
    settings: Settings, names: Sequence[StoreName], at: datetime, keep_hours: float | None
) -> Iterator[list[RestoredStore]]:
    """Yield the servers of a restored backup that is kept running between repairs.

    With `keep_hours`, the backup is restored if necessary, and is kept for that long after the block. Without it, an
    existing copy keeps its current expiry time, and an empty list is yielded if no copy is free.
    """
    manifest = _claim_manifest(settings, names, at)
    if manifest is None and keep_hours:
        _start_keeper(names, at)
        manifest = _claim_manifest(settings, names, at)
    if manifest is None:
        yield []
        return
    with manifest:
        _set_deadline(manifest, keep_hours)  # now too, for the try after a kill
        try:
            yield [_decode_copy(entry) for entry in json.load(manifest)]
        except errors.TieringError as exc:
            if os.fstat(manifest.fileno()).st_nlink:
                raise
            cause = (
                "the restored copy of the database that `--keep-hours` had kept was removed, by an erasure or after "
                "a lost connection"
            )
            raise errors.StoreUnavailable("continue", "the repair", cause, "Repeat the repair.") from exc
        finally:
            _set_deadline(manifest, keep_hours)


def _name_manifest(settings: Settings, names: Sequence[StoreName], at: datetime) -> str:
    """Return the name of the file that describes a restored backup which is kept running between repairs.

    The name depends on production's URLs, because installations may share a scratch directory.
    """
    urls = [settings.hot_pg_url, settings.warm_pg_url, settings.hot_mongo_url, settings.warm_mongo_url]
    identity = [at.isoformat(), *names, *(url.get_secret_value() for url in urls if url)]
    return f"{sha256(json.dumps(identity).encode()).hexdigest()}.json"


def _claim_manifest(settings: Settings, names: Sequence[StoreName], at: datetime) -> BinaryIO | None:
    remove_abandoned(settings.scratch_dir)
    parent = Path(settings.scratch_dir or tempfile.gettempdir())
    for directory in parent.glob(f"{PREFIX}*"):
        with suppress(OSError), ExitStack() as cleanup:  # of another time or user, or just removed
            manifest = cleanup.enter_context((directory / _name_manifest(settings, names, at)).open("rb"))
            if try_lock(manifest):
                status = os.fstat(manifest.fileno())
                # Nobody else may choose the server whose rows we write to production.
                if status.st_uid == os.geteuid() and status.st_nlink and status.st_mtime > time.time():
                    cleanup.pop_all()
                    return manifest
    return None


def _set_deadline(manifest: BinaryIO, hours: float | None) -> None:
    if hours is not None:
        deadline = time.time() + hours * 3600
        os.utime(manifest.fileno(), (deadline, deadline))


def _encode_copy(copy: RestoredStore) -> list[object]:
    databases = {name: url.get_secret_value() for name, url in copy.databases.items()}
    return [copy.store, copy.source, copy.at.isoformat(), copy.url.get_secret_value(), copy.backup_id, databases]


def _decode_copy(entry: Sequence[Any]) -> RestoredStore:
    store, source, at, url, backup_id, databases = entry
    urls = {name: SecretStr(text) for name, text in databases.items()}
    return RestoredStore(
        StoreName(store), source, datetime.fromisoformat(at), SecretStr(url), None, backup_id, {}, urls
    )


def _start_keeper(names: Sequence[StoreName], at: datetime) -> None:
    """Start the background process that restores a backup and keeps it running, and wait for the restore.

    If the restore fails, its error is raised here.
    """
    keeper = subprocess.Popen(
        [sys.executable, "-P", "-m", __name__, at.isoformat(), *names],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    threading.Thread(target=keeper.wait, name="keeper", daemon=True).start()  # leaves no zombie in a long process
    assert keeper.stdout is not None
    with closing(keeper.stdout) as output:
        try:
            answer = output.readline()
        except BaseException:
            keeper.terminate()
            raise
    if not answer:
        hint = "To see the cause, repeat the repair without `--keep-hours`."
        raise errors.PermanentError(
            "restore",
            "a side copy",
            "the background process that restores and keeps this temporary copy of the database has ended unexpectedly",
            hint,
        )
    if error := json.loads(answer):
        kind, *arguments = error
        raise getattr(errors, kind, errors.PermanentError)(*arguments)


def _keep(names: Sequence[StoreName], at: datetime) -> None:
    settings = load_settings()
    # The registration ends last, because an erasure takes that for the removal.
    with open_current_stores() as stores, ExitStack() as registration, ExitStack() as servers:
        _refuse_erased_people(stores.warm, at)
        copies = servers.enter_context(restore_stores(names, at))
        is_erasure_waiting = registration.enter_context(register_side_copy(stores.warm))
        _refuse_erased_people(stores.warm, min(copy.at for copy in copies))  # one may have run during the restore
        with (
            scratch_directory(settings.scratch_dir, PREFIX) as directory,
            (directory / _name_manifest(settings, names, at)).open("xb", buffering=0) as manifest,
        ):
            manifest.write(json.dumps([_encode_copy(copy) for copy in copies]).encode())
            _set_deadline(manifest, HANDOVER_SECONDS / 3600)
            _answer([])
            while not is_erasure_waiting():
                if os.fstat(manifest.fileno()).st_mtime <= time.time() and try_lock(manifest):
                    break
                time.sleep(POLL_SECONDS)


def _refuse_erased_people(ledger: Postgres, at: datetime) -> None:
    if has_erasure_since(ledger, at):
        cause = (
            "this restored copy of the database would contain the rows of a person who was erased after the time "
            "that you chose"
        )
        raise errors.PermanentError("keep", "the side copy", cause, "Repeat the repair without `--keep-hours`.")


def _answer(error: Sequence[str]) -> None:
    sys.stdout.write(json.dumps(error) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        _keep(list(map(StoreName, sys.argv[2:])), datetime.fromisoformat(sys.argv[1]))
    except errors.TieringError as failure:
        _answer([type(failure).__name__, failure.operation, failure.subject, failure.cause, failure.hint])
