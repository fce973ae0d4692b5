"""Run `tiering` commands on a test's stores, and read their output."""

from __future__ import annotations

import io
import json
import logging
import os
import signal
import subprocess
import sys
import zoneinfo
from collections.abc import Callable, Mapping
from contextlib import chdir, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

import pytest

from tests.support.setups.installation import SHIPPED
from tiering.cli import commands as cli
from tiering.cli.main import main
from tiering.settings import Settings

AT = "2024-06-20T12:00Z"
Install = Callable[..., None]
Run = Callable[..., "subprocess.CompletedProcess[str]"]


def environment(settings: Settings) -> dict[str, str]:
    """Return the environment variables for these settings."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
    urls = {"TIERING_HOT_MONGO_URL": settings.hot_mongo_url, "TIERING_WARM_MONGO_URL": settings.warm_mongo_url}
    kept |= {name: url.get_secret_value() for name, url in urls.items() if url}
    return kept | {
        "TIERING_HOT_PG_URL": settings.hot_pg_url.get_secret_value(),
        "TIERING_WARM_PG_URL": settings.warm_pg_url.get_secret_value(),
        "TIERING_S3_URL": settings.s3_url,
        "TIERING_S3_ACCESS_KEY": settings.s3_access_key.get_secret_value(),
        "TIERING_S3_SECRET_KEY": settings.s3_secret_key.get_secret_value(),
        "TIERING_LAKE_BUCKET": settings.lake_bucket,
        "TIERING_FILES_BUCKET": settings.files_bucket,
        "TIERING_POLICIES": str(SHIPPED),
        "PYTHONPATH": str(SHIPPED.parents[1]),
    }


def run_in_process(
    variables: Mapping[str, str], directory: Path | str, *words: str, merged: bool = False
) -> subprocess.CompletedProcess[str]:
    """Run a command with exactly these variables, without the seconds that a new process spends on imports.

    What it changes in this process is undone. Not for `up`, which adopts and stops children.
    With `merged`, stderr goes to stdout, in the order in which a terminal shows them.
    """
    old_environment = dict(os.environ)
    old_path = list(sys.path)
    old_handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    out = io.StringIO()
    err = out if merged else io.StringIO()
    warnings = logging.StreamHandler(err)  # a process prints them, but here pytest has configured logging
    warnings.setLevel(logging.WARNING)
    logging.getLogger("tiering").addHandler(warnings)
    _set_environment(variables)
    try:
        with chdir(directory), redirect_stdout(out), redirect_stderr(err):
            code = cli.run(words)
    finally:
        logging.getLogger("tiering").removeHandler(warnings)
        _set_environment(old_environment)
        sys.path[:] = old_path
        zoneinfo.reset_tzpath()
        for number, handler in old_handlers.items():
            signal.signal(number, handler)
    return subprocess.CompletedProcess(words, code, out.getvalue(), "" if merged else err.getvalue())


def _set_environment(variables: Mapping[str, str]) -> None:
    os.environ.clear()
    os.environ.update(variables)


@pytest.fixture
def run(
    fresh_settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Run:
    """Run commands on empty databases, in this process, because importing the stores takes seconds."""
    for name, value in environment(fresh_settings).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)

    def run_it(*arguments: str) -> subprocess.CompletedProcess[str]:
        capsys.readouterr()
        with pytest.raises(SystemExit) as ended:
            main(arguments)
        captured = capsys.readouterr()
        return subprocess.CompletedProcess(arguments, int(ended.value.code or 0), captured.out, captured.err)

    return run_it


def document(done: subprocess.CompletedProcess[str]) -> Any:
    """Read stdout as exactly one JSON document."""
    assert done.stdout.count("\n") == 1, done.stdout + done.stderr
    return json.loads(done.stdout)
