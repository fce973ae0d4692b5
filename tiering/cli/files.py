"""The commands `files put`, `list` and `get`, for models, charts, reports and other datasets of files."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Annotated

import typer

from tiering.cli import output
from tiering.cli.common import Json
from tiering.context import open_current_stores

if TYPE_CHECKING:
    from tiering.access import StoredFile

app = typer.Typer(no_args_is_help=True, help="Store, list and fetch models, charts and reports.")

_Dataset = Annotated[str, typer.Argument(help="A dataset of files, such as model_artifacts.")]
STREAM = "-"


@app.command("put")
def put_file(
    dataset: _Dataset,
    file: Annotated[str, typer.Argument(help="The local file, or - for stdin.")],
    name: Annotated[str, typer.Option("--name", help="Its name in the dataset. Default: the file's own.")] = "",
    as_json: Json = False,
) -> None:
    """Store a file.

    A stored file is never replaced. Storing the same bytes again changes nothing.

    Examples:
        tiering files put model_artifacts model.pt --name lstm/v3.pt
    """
    from tiering.access import put_file

    if file == STREAM and not name:
        raise typer.BadParameter("stdin has no name of its own", param_hint="--name")
    with open_current_stores() as stores, output.progress("upload"):
        stored_file = put_file(stores, dataset, name or Path(file).name, sys.stdin.buffer if file == STREAM else file)
    output.emit({"file": stored_file}, as_json, _files_table("stored", [stored_file]))


@app.command("list")
def list_files(
    dataset: _Dataset,
    prefix: Annotated[str, typer.Option("--prefix", help="Only names that start with this.")] = "",
    as_json: Json = False,
) -> None:
    """List a dataset's files, with their tiers.

    Examples:
        tiering files list model_artifacts --prefix lstm/
    """
    from tiering.access import list_files

    with open_current_stores() as stores:
        files = list_files(stores, dataset, prefix)
    output.emit({"files": files}, as_json, _files_table(dataset, files))


@app.command("get")
def get_file(
    dataset: _Dataset,
    name: Annotated[str, typer.Argument(help="A name from `tiering files list`.")],
    out: Annotated[str, typer.Option("--out", help="A path, or - for stdout. Default: the name's last part.")] = "",
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Replace the local file if it exists.")] = False,
    as_json: Json = False,
) -> None:
    """Fetch a file from any tier.

    For a file in deep archive, it requests the restore, says when to try again, and exits with 1.

    Examples:
        tiering files get model_artifacts lstm/v3.pt --out model.pt
    """
    from tiering.access import get_file

    if out == STREAM and as_json:
        raise typer.BadParameter("stdout cannot take both the file and --json", param_hint="--out")
    path = out or PurePosixPath(name).name
    target = sys.stdout.buffer if out == STREAM else path
    with open_current_stores() as stores, output.progress("download"):
        stored_file = get_file(stores, dataset, name, target, datetime.now(UTC), overwrite=overwrite)
    if out != STREAM:
        output.emit({"file": stored_file, "out": path}, as_json, _files_table(f"saved as {path}", [stored_file]))


def _files_table(title: str, files: Sequence[StoredFile]) -> output.Table:
    rows = [(file.name, file.size_bytes, file.created_at, file.tier, file.storage_class) for file in files]
    return output.Table(title, ["name", "bytes", "created", "tier", "storage class"], rows)
