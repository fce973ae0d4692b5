"""Run the commands of a runbook as they are printed there.

    @follows("quarantine", "Diagnosis")            # fails unless the test runs every command under these headings
    def test_it(site):
        shell = Shell(site.directory)              # after the shell setup of docs/runbooks/README.md
        explained, listed = shell.follow("quarantine", "Diagnosis")
        shell.inline("quarantine", "Verification", "tiering fsck")

Bash runs each command, and its variables, aliases and directory carry over to the next one. A command fails if any
part of it does. A plain call of `tiering` runs in this process instead, which saves the time of its imports. An SQL
block is one command for `psql`. The only changes to the text are those that a test passes as `fill`.

In a `console` block, commands begin with `$ `, and what they print is compared with the lines below them
(`transcripts.py`). `pytest -s` shows the real output, from which to update a page.

`test_claims.py` checks that every command block of every page is claimed by a test.
"""

from __future__ import annotations

import functools
import os
import re
import shlex
import sys
import tempfile
import textwrap
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, Popen, TimeoutExpired

from tests.suites.runbooks.transcripts import find_difference
from tests.support.commands import run_in_process
from tests.support.setups.installation import CommandResult
from tiering.embedded.progress import POLL_SECONDS, WaitProgress
from tiering.embedded.state import StackState

RUNBOOKS = Path(__file__).parents[3] / "docs" / "runbooks"
SETUP = ("README", "Runbooks")
FIND_PROGRAMS = "$(tiering servers install | tail -n 1)"

NOT_RUN = {
    "pip install": "it needs a package index; `make installed` tests the wheel",
    "kubectl": "it needs a cluster; tests/infra/test_kubernetes_recovery.py runs what it executes in the pod",
    "while kubectl": "it needs a cluster",
    "infra/kubernetes/apply.sh": "it needs a cluster",
}
"""The beginnings of commands that no test runs, and why."""

OWN_PROCESS = {"up", "down", "stack", "rebuild", "secrets", "stream", "heartbeat", "mirror", "guard", "monitor"}
"""These subcommands handle signals or start processes that outlive them."""

_FENCE = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
_HEADING_OR_FENCE = re.compile(rf"{_FENCE.pattern}|^#+ ([^\n]+)$", _FENCE.flags)
_SCRIPT = """\
exec < /dev/null
shopt -s expand_aliases
_inherited=$(compgen -v)
{definitions}
_save() {{
    set +e
    env -0 > {state}/variables
    alias -p
    compgen -v | grep -vxF "$_inherited" | grep -vE '^(_|BASH|FUNCNAME|PIPESTATUS)' | while read -r _name; do
        declare -p "$_name"
    done
}}
trap '_save > {state}/definitions' EXIT
set -e -o pipefail
{command}
"""

_executed: set[Command] = set()


@dataclass(frozen=True)
class Command:
    """One command of a page, under its nearest heading. `language` is `sh`, `sql` or `console`."""

    page: str
    heading: str
    language: str
    text: str
    output: str | None = None
    """What a `console` block shows below it."""

    @property
    def is_excused(self):
        return self.text.startswith(tuple(NOT_RUN))


def sections(page):
    """Return heading → text of a page, which is a file name in docs/runbooks without `.md`."""
    text = (RUNBOOKS / f"{page}.md").read_text(encoding="utf-8")
    headings = [found for found in _HEADING_OR_FENCE.finditer(text) if found[4]]
    ends = [*(found.start() for found in headings[1:]), len(text)]
    found = {heading[4]: text[heading.end() : end] for heading, end in zip(headings, ends, strict=True)}
    assert len(found) == len(headings), f"{page}.md repeats a heading"
    return found


def code_block(page, heading, language):
    """Return the only block in this language under a heading."""
    [block] = [block for _, found, block in _FENCE.findall(sections(page)[heading]) if found == language]
    return textwrap.dedent(block)


def commands(page, heading):
    """Return the commands of the `sh`, `sql` and `console` blocks under a heading, in order."""
    found = []
    for _, language, block in _FENCE.findall(sections(page)[heading]):
        block = textwrap.dedent(block)
        texts = {"sh": split, "sql": lambda text: [text]}.get(language, lambda _: [])(block)
        found += [Command(page, heading, language, text) for text in texts]
        if language == "console":
            found += [Command(page, heading, language, *pair) for pair in split_transcript(block)]
    return found


def split_transcript(block):
    """Split a `console` block into pairs of a command and its output. A final backslash continues a command."""
    before, *parts = re.split(r"(?m)^\$ ((?:.*\\\n)*.*)\n", block)
    assert not before, f"output without a command: {before}"
    return list(zip(parts[::2], parts[1::2], strict=True))


def split(block):
    """Split shell text into commands. Quotes, here-documents and a final backslash or operator continue a line."""
    found = []
    text = ""
    for line in block.splitlines():
        text += line + "\n"
        if here := re.match(r"[^\n]*<<'?(\w+)'?\n", text):
            is_whole = line == here[1]
        else:
            try:
                words = shlex.split(text, comments=True)
            except ValueError:
                continue
            if not words:
                text = ""
                continue
            is_whole = not line.endswith("\\") and words[-1] not in ("|", "&&", "||")
        if is_whole:
            found.append(text.strip())
            text = ""
    assert not text, f"unfinished command: {text}"
    return found


def fill_target(page, heading, at):
    """Return the `fill` that replaces the recovery target in the commands under a heading."""
    text = "\n".join(command.text for command in commands(page, heading))
    return {found[0]: f"{at:%F}{found[1]}{at:%T}Z" for found in re.finditer(r"[\d-]{10}([T ])[\d:]{8}Z", text)}


def follows(page, *headings):
    """Claim the commands under these headings for a test, which fails unless it has run each of them.

    Without headings, the whole page is claimed.
    """

    def decorate(test):
        @functools.wraps(test)
        def checked(*arguments, **fixtures):
            _executed.clear()
            test(*arguments, **fixtures)
            claimed = [command for heading in headings or sections(page) for command in commands(page, heading)]
            left_out = [command.text for command in claimed if command not in _executed and not command.is_excused]
            assert not left_out, f"the test claims these commands of {page}.md, but did not run them: {left_out}"

        return checked

    return decorate


class Shell:
    """An operator's shell in a directory.

    Args:
        directory: where it starts.
        prepared: run the shell setup of the runbook index first, which needs a `.env`.
        variables: additional environment variables.
        installed: a virtual environment whose `tiering` runs every command, instead of this checkout's.
    """

    def __init__(self, directory, *, prepared=True, variables=None, installed=None):
        self._installed = installed
        inherited = {name: value for name, value in os.environ.items() if not _configures(name)}
        path = f"{installed / 'bin' if installed else Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self.variables = inherited | {"PATH": path, "PWD": str(directory), "COLUMNS": "200", "PYTHONUNBUFFERED": "1"}
        self.variables |= variables or {}
        self._definitions = ""  # aliases, and variables that are not exported
        if prepared:
            self.follow(*SETUP, fill=None if installed else {FIND_PROGRAMS: _server_programs()})

    def follow(self, page, heading, *, only="", fill=None, codes=None, database="hot"):
        """Run the commands under a heading, in order, and return a `CommandResult` for each.

        Args:
            page: the file's name without `.md`.
            heading: the nearest heading above the commands.
            only: run only the commands that contain this text, or, for a slice, those at these positions.
            fill: text on the page → the operator's value, for placeholders and examples. Each text must occur.
            codes: text in a command → its expected exit code. Any other command must exit with 0.
            database: `hot` or `warm`, for SQL blocks.
        """
        every = [command for command in commands(page, heading) if not command.is_excused]
        chosen = every[only] if isinstance(only, slice) else [command for command in every if only in command.text]
        assert chosen, f"{page}.md has no such command under {heading!r}"
        for text in (*(fill or {}), *(codes or {})):
            assert any(text in command.text for command in chosen), f"no command under {heading!r} has {text!r}"
        results = []
        for command in chosen:
            text = _filled(command.text, fill)
            if command.language == "sql":
                text = f"psql \"$TIERING_{database.upper()}_PG_URL\" <<'END_OF_BLOCK'\n{text}END_OF_BLOCK"
            code = next((code for part, code in (codes or {}).items() if part in command.text), 0)
            ran = self.run(text, code, merged=command.output is not None)
            if command.output is not None:
                difference = find_difference(command.output, ran.out)
                assert not difference, f"{page}.md, {heading}: {difference}\n$ {text}\n{ran.out}"
            results.append(ran)
            _executed.add(command)
        return results

    def start(self, page, heading):
        """Start the command that the reader leaves running in another terminal, and return its process."""
        [command] = commands(page, heading)
        _executed.add(command)
        return Popen(shlex.split(command.text), cwd=self.variables["PWD"], env=self.variables)

    def inline(self, page, heading, command, *, fill=None, code=0):
        """Run a command that the text under a heading gives in backticks."""
        assert f"`{command}`" in " ".join(sections(page)[heading].split()), f"{page}.md, {heading}: no `{command}`"
        return self.run(_filled(command, fill), code)

    def run(self, text, code=0, *, merged=False, quiet=False):
        """Run any command, and check its exit code unless `code` is None. With `merged`, stderr goes to stdout."""
        words = _plain_words(text)
        is_plain = len(words) > 1 and words[0] == "tiering" and not _needs_own_process(words[1:])
        ran = self._in_process(words[1:], merged) if is_plain and not self._installed else self._in_bash(text, merged)
        if not quiet:
            print(f"$ {text}\n{ran.out}{ran.err}")
        assert code in (None, ran.code), f"`{text}` exited with {ran.code}, not {code}:\n{ran.err}\n{ran.out}"
        return ran

    def _in_process(self, words, merged):
        done = run_in_process(self.variables, self.variables["PWD"], *words, merged=merged)
        return CommandResult(done.returncode, done.stdout, done.stderr)

    def _in_bash(self, text, merged):
        if merged:
            text = f"exec 2>&1\n{text}"
        with tempfile.TemporaryDirectory() as name:
            state = Path(name)
            (state / "psqlrc").write_text("\\set ON_ERROR_STOP on\n")  # or an error in its input exits with 0
            (state / "script").write_text(_SCRIPT.format(definitions=self._definitions, state=state, command=text))
            variables = self.variables | {"PSQLRC": str(state / "psqlrc")}
            ran = _run_script(state / "script", Path(self.variables["PWD"]), variables)
            self._definitions = (state / "definitions").read_text()
            self.variables = dict(line.split("=", 1) for line in (state / "variables").read_text().split("\0")[:-1])
        return ran


def _run_script(script, directory, variables):
    """Run it to its end. The work of the directory's stack counts as progress, because `--watch` only waits for it."""
    stack_pids = [process.pid for process in StackState(directory / ".stack").processes().values()]
    with Popen(["bash", script], cwd=directory, env=variables, stdout=PIPE, stderr=PIPE, text=True) as bash:
        progress = WaitProgress(lambda: [bash.pid, *stack_pids])
        while not (cause := progress.stall_reason()):
            with suppress(TimeoutExpired):
                out, err = bash.communicate(timeout=POLL_SECONDS)
                return CommandResult(bash.returncode, out, err)
        bash.kill()
    raise AssertionError(f"{cause}, and it has not ended: {script.read_text().splitlines()[-1]}")


def _needs_own_process(words):
    if words[0] == "rebuild" and {"--dry-run", "--no-start"} & set(words):
        return False
    return words[0] in OWN_PROCESS


def _filled(text, fill):
    for printed, value in (fill or {}).items():
        text = text.replace(printed, str(value))
    assert "…" not in re.sub(r"(?m)\s# .*", "", text), f"fill in the placeholder of `{text}`"
    return text


def _plain_words(text):
    """Return the words of a command if the shell would do nothing but split it; otherwise none."""
    text = text.replace(" \\\n", " ")
    unquoted = re.sub(r"""'[^']*'|"[^"$`\\]*"|\s#.*""", "", text)
    return [] if re.search(r"""[|&;<>()$`\\"*?~{\n]""", unquoted) else shlex.split(text, comments=True)


@functools.cache
def _server_programs():
    """Run the slowest part of the shell setup only once: its answer is the same in every directory."""
    with tempfile.TemporaryDirectory() as directory:
        return Shell(directory, prepared=False).run(f'echo "{FIND_PROGRAMS}"').out.strip()


def _configures(name):
    return name.startswith(("TIERING_", "PREFECT_")) and not name.startswith("TIERING_SERVERS_")
