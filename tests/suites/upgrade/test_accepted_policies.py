"""A policy that a release accepted still loads. Otherwise the upgrade would stop every backup.

The oracle is the release's own parser, on edits of its shipped policy: each key is removed, or given to another entry.
"""

import json
import os
import subprocess

import pytest
import yaml

from tests.suites.upgrade.accepted import find_error
from tests.suites.upgrade.releases import HERE, RELEASES, check_out, python_of

UNSHIPPED_KEYS = {
    "table": "public.events", "collection": "events", "append_only": True, "time_zone": "Asia/Shanghai",
    "time_format": "iso", "late": "replace", "cold_rows": "omit", "wait_for_backup": True, "acknowledge": ["sharding"],
}  # fmt: skip


def edit_entries(entries, further_keys):
    """Yield a name and an edited entry. One entry stands for all that have the same keys."""
    values = dict(further_keys)
    for entry in entries.values():
        values |= entry
    for name in {(*sorted(entry), entry.get("hot")): name for name, entry in entries.items()}.values():
        entry = entries[name]
        for key, value in values.items():
            yield name, entry | {key: value}
        for key in entry:
            yield name, {other: value for other, value in entry.items() if other != key}


def edit_policy(shipped):
    classes = {name: entry for name, entry in shipped.items() if isinstance(entry, dict) and "retention" in entry}
    for name, entry in edit_entries(shipped["datasets"], UNSHIPPED_KEYS):
        yield classes | {"datasets": {name: entry}}
    smallest = classes | {"datasets": {"market_bars": shipped["datasets"]["market_bars"]}}
    strategies = {name: entry for name, entry in shipped["backup_strategy"].items() if isinstance(entry, dict)}
    for name, entry in edit_entries(strategies, {}):
        yield smallest | {"backup_strategy": shipped["backup_strategy"] | {name: entry}}


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_what_a_release_accepted_still_loads(release):
    project = check_out(release)
    shipped = yaml.safe_load((project / "deployments" / "policies.yaml").read_text())
    texts = sorted({json.dumps(policy, ensure_ascii=False) for policy in edit_policy(shipped)})
    output = subprocess.check_output(
        [python_of(release), "-P", HERE / "accepted.py"],
        input=json.dumps(texts).encode(),
        env=os.environ | {"PYTHONPATH": str(project)},
    )
    accepted_texts = [text for text, error in zip(texts, json.loads(output), strict=True) if not error]

    assert len(accepted_texts) > 50
    errors = sorted(filter(None, map(find_error, accepted_texts)))
    assert not errors, "\n".join(errors)
