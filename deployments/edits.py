"""Detect a user's edits in prefect.yaml, and apply them to the deployments derived from the policy. No I/O.

Tiering generates the deployments from the policy file, but Prefect users expect a `prefect.yaml`, and some have edited
it. Only the keys that a user has edited override the policy.

A generated file ends with a checksum for each key of each deployment. A value that no longer matches its checksum is an
edit, rather than a value generated from an earlier policy.

If a user edits one parameter of a deployment, none of that deployment's parameters follows the policy any more. A
schedule's slug (its identifier) never changes, even if it names an outdated frequency, because Prefect recognizes a
paused schedule by its slug.

Rejected alternatives:

- An edited file replaces everything: after one changed time, no change of the policy would be deployed again.
- Compare the file with what the policy gives now: after a change of the policy, the old generated values would look
  like edits.
- Keep the original beside the copy: it would be missing after a copy, a container mount or a restore.
- Ignore `prefect.yaml`: edits would be lost, and the policy file would need keys for pools, job variables, triggers and
  steps.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

Entry = dict[str, Any]
"""One deployment, in the format of prefect.yaml."""
Checksums = Mapping[str, str]
"""Maps each deployment's key (see `key_of`) to the space-separated checksums of its fields in KEYS."""

CHECKSUMS = "generated"
"""The key of a file's checksums. Prefect ignores it."""
KEYS = ("description", "tags", "parameters", "work_pool", "concurrency_limit", "schedules")
NOT_CARRIED = ("deployments", "definitions", "prefect-version", CHECKSUMS)
"""The top-level keys that do not pass from the user's file to the result. `definitions` only holds anchors."""


@dataclass(frozen=True, slots=True)
class FileEdits:
    """A user's changes to a generated prefect.yaml. Deployments are identified by `key_of`.

    Attributes:
        changed: For each edited deployment, the changed keys and their new values. A deleted key has the value None.
        added: The deployments that the user has added.
        removed: The deployments that the user has removed.
        document: The file's top-level settings, such as `pull`.
    """

    changed: Mapping[str, Entry] = field(default_factory=dict)
    added: Mapping[str, Entry] = field(default_factory=dict)
    removed: frozenset[str] = frozenset()
    document: Mapping[str, Any] = field(default_factory=dict)


def key_of(entry: Entry) -> str:
    """Identify a deployment by its entrypoint and name: `flows.sweep.sweep/all`."""
    return f"{_import_path(entry)}/{entry['name']}"


def full_name(key: str) -> str:
    """Return a deployment's name as Prefect shows it, such as `sweep/all`.

    The flow is assumed to be named after its Python function.
    """
    entrypoint, _, name = key.partition("/")
    return f"{entrypoint.rpartition('.')[2].replace('_', '-')}/{name}"


def checksums_of(entries: Mapping[str, Entry]) -> dict[str, str]:
    """Compute the checksums that are appended to a generated prefect.yaml, so that later edits can be detected."""
    checksums = {}
    for name, entry in entries.items():
        checksums[name] = " ".join(checksum_of(entry.get(key)) for key in KEYS)
    return checksums


def find_edits(document: Entry, originals: Sequence[Checksums]) -> FileEdits:
    """Find the user's edits in a prefect.yaml, by comparing its values with the checksums stored in it.

    `originals` holds the checksums of the files that Tiering has shipped, oldest first. If the file contains no
    checksums, the most similar of those is used.
    """
    top_level = {key: value for key, value in document.items() if key not in NOT_CARRIED}
    if document.get("deployments") is None:
        return FileEdits(document=top_level)
    entries = {key_of(entry): entry for entry in document["deployments"]}
    sums = checksums_of(entries)

    def unchanged_keys(name: str, original: Checksums) -> set[str]:
        pairs = zip(KEYS, sums[name].split(), str(original.get(name, "")).split(), strict=False)
        return {key for key, now, before in pairs if now == before}

    original = document.get(CHECKSUMS) or max(
        reversed(originals), key=lambda release: sum(len(unchanged_keys(name, release)) for name in entries)
    )
    changed = {}
    for name, entry in entries.items():
        same_keys = unchanged_keys(name, original) | {"name"}
        same_keys |= {"entrypoint"} if entry["entrypoint"] == _import_path(entry) else set()
        if name in original and (keys := [key for key in dict.fromkeys((*KEYS, *entry)) if key not in same_keys]):
            changed[name] = {key: entry.get(key) for key in keys}
    added = {name: entry for name, entry in entries.items() if name not in original}
    return FileEdits(changed, added, frozenset(original.keys() - entries.keys()), top_level)


def apply_edits(entries: Mapping[str, Entry], edits: FileEdits) -> dict[str, Entry]:
    """Apply a user's edits to the policy's deployments. Changes to deployments not in the policy are ignored."""
    result = {name: entry for name, entry in entries.items() if name not in edits.removed}
    for name in result.keys() & edits.changed.keys():
        entry = result[name] | edits.changed[name]
        deleted = {key for key, value in edits.changed[name].items() if value is None and key in KEYS}
        result[name] = {key: value for key, value in entry.items() if key not in deleted}
    return result | dict(edits.added)


def _import_path(entry: Entry) -> str:
    """Convert an entrypoint such as `flows/sweep.py:sweep` to its import path, `flows.sweep.sweep`."""
    return str(entry["entrypoint"]).removeprefix("./").replace(".py:", ".").replace(":", ".").replace("/", ".")


def checksum_of(value: object) -> str:
    """Return six hexadecimal digits that depend on a YAML value, but not on the order of its keys."""
    return hashlib.sha256(json.dumps(_canonical_value(value)).encode()).hexdigest()[:6]


def _canonical_value(value: object) -> object:
    """Make a YAML value serialisable and independent of the order of its keys."""
    if isinstance(value, dict):
        return dict(
            sorted(((str(key), _canonical_value(item)) for key, item in value.items()), key=lambda item: item[0])
        )
    if isinstance(value, list):
        return [_canonical_value(item) for item in value]
    return value if isinstance(value, str | int | float | None) else repr(value)
