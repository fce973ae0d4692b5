"""A user's machine: a copy of the checkout, and a shell in it that has the manual's alias."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path

from dotenv import dotenv_values

from tests.infra.compose import ROOT
from tests.suites.compose.engine import Engine

GUIDE = "docs/optional/containers.md"
BUILD_HOST = "build"
WAIT_SECONDS_MAX = 1200
COMMAND_SECONDS_MAX = 3600
"""Containers are not our descendants, so `tests.support.wait` would not see their progress."""


def read_commands(page: str, heading: str) -> list[str]:
    """Return the commands in a section's `sh` and `console` blocks, without their comments."""
    section = (ROOT / page).read_text().split(f"# {heading}\n")[1].split("\n##")[0]
    commands = []
    for language, block in re.findall(r"```(sh|console)\n(.*?)```", section.replace("\\\n", ""), re.DOTALL):
        prompt = r"\$ " if language == "console" else ""
        commands += re.findall(rf"^ *{prompt}([^#\s].*?)(?: +#.*)?$", block, re.MULTILINE)
    return commands


MAKE_ENV, ALIAS, BUILD, UP, *FIRST_MOVE = read_commands(GUIDE, "Compose")


def with_target(command: str, target: datetime) -> str:
    """Replace the times in a command of the manual."""
    return re.sub(r"\d{4}-\d\d-\d\d([T ])[\d:]{8}Z", rf"{target:%F}\g<1>{target:%T}Z", command)


def poll(test: Callable[[], object], what: str, pause_seconds: float = 5) -> None:
    """Wait for the containers. They are never idle, so only a time limit can end a wait that is in vain."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not test():
        assert time.monotonic() < deadline, f"still waiting for {what}"
        time.sleep(pause_seconds)


class Host:
    """A checkout beside the engine's data."""

    def __init__(self, engine: Engine, name: str, alias: str = ALIAS) -> None:
        self._alias = alias
        self.engine = engine
        self.checkout = engine.directory / "work" / name

    def clone(self) -> None:
        """Replace the checkout by a fresh copy of the one that the image was built from."""
        shutil.rmtree(self.checkout, ignore_errors=True)
        shutil.copytree(self.checkout.with_name(BUILD_HOST), self.checkout, ignore=shutil.ignore_patterns(".env"))

    def copy_working_tree(self) -> None:
        """Replace the checkout by a copy of this tree, with uncommitted changes and without ignored files."""
        shutil.rmtree(self.checkout, ignore_errors=True)
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0"):
            if (ROOT / name).is_file():
                (self.checkout / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(ROOT / name, self.checkout / name)

    def start(self, command: str) -> subprocess.Popen[str]:
        """Start a command, or several lines of them, in a new shell."""
        print(f"{time.strftime('%X')} $ {command}", flush=True)
        return subprocess.Popen(
            ["bash", "-O", "expand_aliases", "-ec", f"{self._alias}\n{command}"],
            cwd=self.checkout,
            env=self.engine.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def attempt(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a command that may fail, and add its output to commands.log."""
        shell = self.start(command)
        out, err = shell.communicate(timeout=COMMAND_SECONDS_MAX)
        with (self.engine.directory / "commands.log").open("a") as log:
            log.write(f"$ {command}\n{err}{out}\n")
        return subprocess.CompletedProcess(command, shell.returncode, out, err)

    def run(self, command: str) -> str:
        """Run a command that must succeed; return its standard output."""
        done = self.attempt(command)
        assert done.returncode == 0, f"{command}\n{done.stdout[-6000:]}\n{done.stderr[-6000:]}"
        return done.stdout

    @property
    def env_file(self) -> Path:
        return self.checkout / ".env"

    @property
    def env(self) -> dict[str, str]:
        """The lines of .env."""
        return {name: value or "" for name, value in dotenv_values(self.env_file).items()}

    def read_images(self) -> dict[str, str]:
        """Return the image of each service."""
        services = json.loads(self.run("compose config --format json"))["services"]
        return {name: service["image"] for name, service in services.items()}
