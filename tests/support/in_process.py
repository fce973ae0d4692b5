"""Run a `tiering` command with the directory and environment of another process, without the seconds of its imports."""

from __future__ import annotations

import io
import logging
import os
import signal
import sys
import zoneinfo
from collections.abc import Mapping, Sequence
from contextlib import chdir, redirect_stderr, redirect_stdout
from pathlib import Path
from subprocess import CompletedProcess

from tiering.cli.commands import run


def run_in_process(words: Sequence[str], directory: Path, environment: Mapping[str, str]) -> CompletedProcess[str]:
    """Run a command, and undo what it has changed in this process. Not for `up`, which adopts and stops children."""
    old_environment = dict(os.environ)
    old_path = list(sys.path)
    old_handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    err = io.StringIO()
    warnings = logging.StreamHandler(err)  # a process prints them, but here pytest has configured logging
    warnings.setLevel(logging.WARNING)
    logging.getLogger("tiering").addHandler(warnings)
    os.environ.clear()
    os.environ.update(environment)
    try:
        with chdir(directory), redirect_stdout(io.StringIO()) as out, redirect_stderr(err):
            code = run(words)
    finally:
        logging.getLogger("tiering").removeHandler(warnings)
        os.environ.clear()
        os.environ.update(old_environment)
        sys.path[:] = old_path
        zoneinfo.reset_tzpath()
        for number, handler in old_handlers.items():
            signal.signal(number, handler)
    return CompletedProcess(words, code, out.getvalue(), err.getvalue())
