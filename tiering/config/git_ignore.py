"""Keep a file with secrets from being staged by `git add .`, also if its directory becomes a repository later."""

from __future__ import annotations

import re
import shlex
import subprocess
from contextlib import suppress
from pathlib import Path

from tiering.errors import SettingsError
from tiering.process.files import give_to_project_owner


def keep_out_of_git(file: Path) -> None:
    """List a file in the `.gitignore` beside it, unless Git ignores it already.

    Raises:
        SettingsError: Git tracks the file, so that no rule would apply to it.
        OSError: The `.gitignore` cannot be written.
    """
    if _is_true_in_git(file, "check-ignore", "--quiet"):
        return
    if _is_true_in_git(file, "--literal-pathspecs", "ls-files", "--error-unmatch"):
        hint = f"Run `git rm --cached {shlex.quote(str(file))}`, and then try again."
        raise SettingsError("save a secret in", str(file), "Git tracks the file, so it would be committed", hint)
    rules_file = file.with_name(".gitignore")
    is_new = not rules_file.exists()
    rules = b"" if is_new else rules_file.read_bytes()
    rule = b"/" + re.sub(rb"([*?[\\ ])", rb"\\\1", bytes(Path(file.name)))
    if {rule, rule[1:]}.isdisjoint(rules.splitlines()):
        with rules_file.open("ab") as stream:
            stream.write(rule + b"\n" if rules[-1:] in (b"", b"\n") else b"\n" + rule + b"\n")
    if is_new:
        give_to_project_owner(rules_file, file)


def _is_true_in_git(file: Path, *words: str) -> bool:
    directory = file.absolute().parent
    if any((parent / ".git").exists() for parent in (directory, *directory.parents)):
        # A repository's `fsmonitor` setting names a program, which Git would run.
        command = ["git", "-c", "core.fsmonitor=false", *words, "--", file.name]
        with suppress(OSError, subprocess.TimeoutExpired):
            return subprocess.run(command, cwd=directory, capture_output=True, timeout=30, check=False).returncode == 0
    return False
