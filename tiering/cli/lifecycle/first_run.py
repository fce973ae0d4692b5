"""Prepare `tiering run` without a kind: offer a directory as the lake, and ask before the first run."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING

from tiering import errors
from tiering.cli import output, project
from tiering.cli.common import confirm_deletion, is_interactive
from tiering.cli.project import LAKE
from tiering.model.buckets import describe_location

if TYPE_CHECKING:
    from tiering.model import Dataset
    from tiering.stores.opening import Stores

OFFERED_LAKE = "lake"


def has_store() -> bool:
    """Return whether the settings name a lake. Whoever has set a bucket or an S3 key does not mean a directory."""
    return any(map(project.has_variable, (LAKE, "TIERING_S3_URL", "TIERING_LAKE_BUCKET", "TIERING_S3_ACCESS_KEY")))


def offer_lake() -> Path | None:
    """Return a new directory for the lake if no store is set, or else None. Nothing is created.

    Raises:
        SettingsError: No database is set, or it has a lake elsewhere, or the directory is in use.
    """
    from tiering.settings import LEDGER_HINT

    if not project.has_variable(project.HOT_URL):
        hint = (
            "Run the command in your project directory. To start a new project, run "
            "`tiering init TABLE --older-than 90d`, which asks for the URL."
        )
        if project.has_variable("TIERING_HOT_MONGO_URL"):
            hint = LEDGER_HINT
        raise errors.SettingsError("read settings", project.HOT_URL, "the URL of PostgreSQL is not set", hint)
    if has_store():
        return None
    if project.read_installed_datasets() is not None:
        cause = "Tiering is already installed in this database, but the location of its lake is not set"
        raise errors.SettingsError("read settings", LAKE, cause, _describe_recorded_lake())
    directory = Path(OFFERED_LAKE).absolute()
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        hint = f"Set {LAKE} to the absolute path of a new directory, or to s3://BUCKET/PREFIX."
        raise errors.SettingsError("create the lake in", str(directory), "the path is already in use", hint)
    return directory


def _describe_recorded_lake() -> str:
    from tiering.stores.ledger.installation import read_lake_location

    with project.open_ledger() as connection:
        location = read_lake_location(connection)
    hint = "Run the command in the project directory that has the installation's `.env`"
    if not location:
        return f"{hint}, or set {LAKE} or TIERING_S3_URL."
    if not location.startswith("/"):
        return f"{hint}, or set {LAKE} or TIERING_S3_URL for its lake, which is in {location}."
    if Path(location).exists():
        return f"{hint}, or add the line {LAKE}={location} to `.env`."
    return (
        f"The lake was in {location}, which no longer exists. If you have moved it, set {LAKE} to its new path. If it "
        "is lost, see docs/reference/servers.md#a-directory."
    )


def save_lake(directory: Path) -> None:
    """Save the lake's directory in `.env`, with the exported URLs, so that a new terminal finds all rows."""
    from tiering.config.env_file import save_variables
    from tiering.settings import ENV_FILE, read_variables

    lines, exported = read_variables()
    names = (*project.ADDRESSES, project.POLICIES)
    variables = {name: exported[name] for name in names if exported.get(name, "") not in ("", lines.get(name))}
    save_variables(ENV_FILE, variables | {LAKE: str(directory)})


def find_new_datasets(stores: Stores, datasets: Sequence[Dataset]) -> list[Dataset]:
    """List the datasets that have not been installed.

    Raises:
        SettingsError: They belong to the built-in policy, which the user has not named.
    """
    from tiering.settings import is_built_in_policy
    from tiering.stores.ledger.definitions import has_been_installed

    with stores.warm.transaction("inspect", "the ledger", read_only=True) as connection:
        new_datasets = [dataset for dataset in datasets if not has_been_installed(connection, dataset.name)]
    if not new_datasets or project.has_variable(project.POLICIES):
        return new_datasets
    file = Path(stores.policies.file)
    if is_built_in_policy(file):
        cause = "this project has no policy of its own, and the built-in policy for TradingAgents-CN is not installed"
        hint = (
            "To move the rows of your own table, run `tiering init TABLE --older-than 90d` first. To create the "
            "tables of TradingAgents-CN instead, run `tiering install`."
        )
        raise errors.SettingsError("run", "the due work", cause, hint)
    return new_datasets


def describe_installation(stores: Stores, new_datasets: Sequence[Dataset], lake: Path | None) -> list[str]:
    """Say what the first run will create."""
    from tiering.stores.postgres.moved_keys.constraints import describe_refused_deletes

    texts = []
    if new_datasets:
        texts.append("Tiering will create its own tables in your database, in separate schemas.")
    for dataset in new_datasets:
        if dataset.hot == "mongodb" and dataset.late == "refuse":
            texts.append(
                f"A validator on {dataset.hot_collection} will refuse inserts and upserts with the time or the "
                "ObjectId of moved documents. If your application inserts old documents, first set `late: accept`."
            )
    with stores.hot.transaction("inspect", "the foreign keys", read_only=True) as connection:
        for dataset in (dataset for dataset in new_datasets if dataset.is_tiered_table):
            texts += describe_refused_deletes(connection, dataset)
    if lake:
        texts.append(
            f"No bucket is set, so the moved rows go to the directory {lake}, which will hold their ONLY COPY."
        )
        texts.append("Tiering will save that choice and the database's URL in `.env`.")
    elif new_datasets:
        texts.append(f"The lake is the {describe_location(stores.lake_bucket)}.")
    return texts


def confirm(texts: Sequence[str], table: output.Table, *, yes: bool) -> None:
    """Show the plan on stderr, and ask whether to go ahead, unless `yes` is set.

    Raises:
        BadArgument: There is no terminal to ask on.
        Exit: The answer was not yes.
    """
    with redirect_stdout(sys.stderr):  # stdout is for the result
        output.emit(None, False, table)
    output.notes(texts)
    if yes:
        return
    if not is_interactive():
        cause = "the first run needs a confirmation, and there is no terminal to ask on"
        raise errors.BadArgument("run", "this plan", cause, "Nothing was changed. To go ahead, add --yes.")
    confirm_deletion("Go ahead?", "changed")
