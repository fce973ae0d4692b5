"""Keep `tiering init` from dropping or redefining a dataset whose rows have moved."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

from tiering import errors
from tiering.context import load_policies
from tiering.lifecycle.plan import find_edits
from tiering.model.definition import Definition
from tiering.model.text import abbreviate
from tiering.onboarding.plan.candidates import TieringCandidate
from tiering.onboarding.plan.draft import trial_policy
from tiering.policy.parser import parse_policies
from tiering.settings import load_url
from tiering.stores.ledger.definitions import count_dependent_units
from tiering.stores.ledger.installation import is_ledger_installed, known_datasets
from tiering.stores.postgres.connection import Postgres


def read_moved_datasets() -> set[str]:
    """Return the names of the datasets that have moved rows, or rows that are being moved. Only a URL is needed."""
    url = None
    for variable in ("TIERING_WARM_PG_URL", "TIERING_HOT_PG_URL"):
        with suppress(errors.SettingsError):  # it is not set
            url = url or load_url(variable)
    if url is None:
        return set()
    with (
        closing(Postgres(url, "PostgreSQL")) as database,
        database.transaction("look for moved rows in", "the ledger", read_only=True) as connection,
    ):
        names = known_datasets(connection) if is_ledger_installed(connection) else []
        return {name for name in names if count_dependent_units(connection, name, in_lake=False, all_trash=False)}


def require_moved_datasets_kept(file: Path, candidates: Sequence[TieringCandidate]) -> None:
    """Raise BadArgument if replacing `file` with a draft of `candidates` would hide or misread moved rows."""
    drafted = {}
    for candidate in candidates:
        if candidate.is_ready:
            for dataset in parse_policies(trial_policy(candidate), "the draft").datasets:
                drafted[dataset.name] = Definition.of(dataset)
    try:
        old = {dataset.name: Definition.of(dataset) for dataset in load_policies(file).datasets}
    except errors.PolicyError:  # an invalid file may have had any dataset
        affected = read_moved_datasets() - drafted.keys()
    else:
        changed = {name for name in old if name not in drafted or find_edits(old[name], drafted[name])}
        affected = changed & read_moved_datasets() if changed else set()
    if affected:
        cause = f"the new draft would drop or redefine datasets that have moved rows: {abbreviate(sorted(affected))}"
        hint = (
            "Edit the file instead. To add a table, or to draft one again that has no moved rows, run `tiering init "
            "TABLE --older-than AGE` without --force. To only see the new draft, choose another file with --out."
        )
        raise errors.BadArgument("replace", str(file), cause, hint)
