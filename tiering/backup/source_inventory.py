"""Store a list of what a server or directory contained during its backup, and compare test restores with that list.

`plan/source_inventory.py` defines the comparison.

    backups/<store>/<source>/<backup id>/source-<random>.<n>    one line of JSON for each item

The backup's catalogue record holds only a summary of the list, so that the record stays small. A restore never needs
the list.
"""

from __future__ import annotations

import io
import json
import logging
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import astuple, replace
from typing import Any

from tiering.backup.plan.source_inventory import (
    FACT,
    ExpectedItem,
    SourceItem,
    SourceReading,
    describe_names,
    expect_items,
    find_shortfalls,
    read_summary,
)
from tiering.backup.vault.encrypted import Vault
from tiering.errors import CorruptCopy, KeyMissing, NotFound, VerificationError
from tiering.model.backup import Backup, StoredObject
from tiering.model.text import abbreviate
from tiering.stores.limits import parse_json

log = logging.getLogger(__name__)


def save_source_inventory(vault: Vault, backup: Backup, before: SourceReading, after: SourceReading) -> Backup:
    """Store the items that a backup should contain, and return the backup with a summary added to its metadata.

    `before` and `after` are measurements of the source from before and after the backup.
    """
    expected = expect_items(before, after)
    not_compared = list(dict.fromkeys([*before.unread, *after.unread]))
    if not expected and not not_compared:
        not_compared = ["the whole source, in which nothing was found"]
    summary = {
        "backup_id": backup.backup_id,
        "expected": _put_lines(vault, backup, expected),
        "not_compared": not_compared,
        "content": {name: bounds and list(bounds) for name, bounds in after.content.items()},
    }
    if backup.is_pgbackrest:
        summary["last_reading"] = _put_lines(vault, backup, list(after.items.items()))
    return replace(backup, facts={**backup.facts, FACT: summary})


def load_last_reading(vault: Vault, backup: Backup) -> SourceReading | None:
    """Return the table sizes that were measured after a pgBackRest backup, or None.

    The next backup that is taken outside Tiering uses them as the sizes from before that backup.
    """
    lines = _read_lines(vault, backup, "last_reading")
    return SourceReading({name: SourceItem(*item) for name, item in lines}) if lines else None


def compare_with_source(
    vault: Vault, backup: Backup, restored: Mapping[str, int], noun: str, unchecked: Sequence[str] = ()
) -> dict[str, object]:
    """Check that a test restore contains everything that the source had during the backup; return the findings.

    `restored` has the size of each restored table, collection or file, and `noun` is the unit of these sizes.
    `unchecked` describes what the test restore itself had to skip.

    Raises:
        VerificationError: The restore lacks something that the source had throughout the backup.
    """
    lines = _read_lines(vault, backup, "expected")
    if lines is None:
        return {"compared": 0, "not_compared": ["the whole source, whose inventory is damaged", *unchecked]}
    defects, changed_names = find_shortfalls([ExpectedItem(*line) for line in lines], restored, noun)
    if defects:
        cause = f"the test restore contains less data than the source had: {abbreviate(defects)}"
        hint = (
            "Take a new full backup. If that fails too, check that the user who takes the backup can read all of the "
            "source."
        )
        raise VerificationError("prove", backup.backup_id, cause, hint)
    changes = describe_names("what changed during the backup, and is smaller or missing in it", changed_names)
    return {"compared": len(lines) - len(changed_names), "not_compared": [*changes, *unchecked]}


def _put_lines(vault: Vault, backup: Backup, lines: Sequence[object]) -> list[list[object]]:
    if not lines:
        return []
    body = io.BytesIO("\n".join(map(json.dumps, lines)).encode())
    # The name is random, because a run that was killed may have left an object under the same ID of pgBackRest.
    parts = vault.put_stream(f"{backup.prefix}source-{secrets.token_hex(4)}.", body)
    return [list(astuple(part)) for part in parts]


def _read_lines(vault: Vault, backup: Backup, key: str) -> list[Any] | None:
    """Read the JSON lines of a backup's source inventory, or return None if they are damaged.

    Raising an error would exclude the backup's intact data from restores.
    """
    try:
        body = b"".join(vault.fetch(StoredObject(*part)) for part in read_summary(backup).get(key, ()))
        return [parse_json(line, "read", backup.backup_id) for line in body.splitlines()]
    except (CorruptCopy, KeyMissing, NotFound) as exc:
        log.warning("the source inventory of %s is lost: %s", backup.backup_id, exc.cause)
        return None
