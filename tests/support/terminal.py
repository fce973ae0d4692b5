"""Run a command in this process as a person at a terminal would."""

import io
import os
import pty
import sys
from contextlib import redirect_stdout

from tests.text.outputs import terminal
from tiering.cli import commands


def answer_on_terminal(site, answer, *words):
    """Run the command with a terminal as stdin and stderr; return its exit code, its stdout and the terminal's text."""
    ours, theirs = pty.openpty()
    os.write(ours, answer)
    printed = io.StringIO()
    stdin = sys.stdin
    try:
        with open(theirs) as sys.stdin, terminal() as written, redirect_stdout(printed), site.entered():
            code = commands.run(list(words))
    finally:
        sys.stdin = stdin
        os.close(ours)
    return code, printed.getvalue().encode(), b"".join(written).decode()
