"""Change the passwords and keys of the running embedded servers. This implements `tiering secrets change`.

Changing a secret must not stop halfway: `.env` and the server get the new password one after the other, and S3 and
Prefect are restarted. The command therefore delegates the work to a worker process in a separate session. If the
command is killed, the worker finishes the current secret and stops. If the worker is killed, the command starts another
worker. If both die, as in a power failure, stack.json still holds the old and the new password, and the next `tiering
up` completes the change.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import subprocess
import sys
from collections.abc import Collection
from functools import partial
from pathlib import Path

from deployments.external import WorkerTarget
from deployments.runtime import bringup
from deployments.runtime.pause import pause_pool
from tiering.embedded import SERVICES, Report, Stack, StackError, find_given_services, generate_key, read_log_tail
from tiering.errors import TieringError
from tiering.launch import command_of
from tiering.settings import load_recovery_settings

WORKERS_MAX = 3
CHANGED = "changed"


class _Abandoned(Exception):
    """The command that started this worker has ended."""


def change_secrets(names: Collection[str], stack_dir: Path, project: Path, report: Report) -> None:
    """Change the named passwords and keys of the embedded servers.

    `names` are taken from `bringup.SECRETS`, and `project` is the directory that contains `.env`.

    Raises:
        StackError: a server did not restart, or the worker exited abnormally.
    """
    pending = list(names)
    log = stack_dir / "logs" / "secrets.log"
    for _ in range(WORKERS_MAX):
        command = command_of(__name__, str(stack_dir.resolve()), str(project.resolve()), *pending)
        with log.open("ab") as errors:
            pipes = subprocess.PIPE
            worker = subprocess.Popen(command, stdin=pipes, stdout=pipes, stderr=errors, start_new_session=True)
        with worker:  # closes its stdin, which asks it to stop, and waits for it
            for message in map(json.loads, worker.stdout or ()):
                if "error" in message:
                    raise StackError(*message["error"])
                report(message["name"], message["text"])
                if message["text"] == CHANGED:
                    pending.remove(message["name"])
        if worker.returncode == 0:
            return
        if worker.returncode > 0:
            break
    cause = f"the worker exited with {worker.returncode}. The end of its log:\n{read_log_tail(log)}"
    raise StackError(
        "change", ", ".join(pending), cause, "To complete the rotation of the secrets, run the command again."
    )


def _rotate_secrets(names: Collection[str], stack_dir: Path, project: Path) -> None:
    given = find_given_services() | find_given_services(stack_dir, project / ".env")
    target = WorkerTarget.read(stack_dir)
    stack = Stack(stack_dir, bringup.own_services(given, has_prefect=not target.address))
    has_prefect = stack.state.process(bringup.SERVER) is not None
    environment = partial(bringup.client_environment, stack)

    def notify_clients() -> None:
        stack.write_env(project / ".env", environment() if has_prefect else {}, given)

    with stack.state.hold_lock("secrets.lock"), contextlib.ExitStack() as exit_stack:
        stack.up(notify_clients)  # completes an interrupted rotation
        # Running flows cannot switch to a new Prefect login, so they finish first.
        if "prefect" in names and has_prefect and not bringup.has_old_login(stack):
            exit_stack.enter_context(
                pause_pool(environment, target.pool, partial(_report, "prefect"), _stop_if_abandoned)
            )
        for name in names:
            _stop_if_abandoned()
            if name in SERVICES:
                stack.change_secret(name, notify_clients)
            elif name == "backup":
                old_keys = load_recovery_settings(project / ".env").backup_key.get_secret_value()
                stack.state.change_secret(name, f"{generate_key()},{old_keys}")
                notify_clients()
                stack.state.forget_former_secrets(name)
            else:
                for part in bringup.SERVER_SECRETS:
                    stack.state.change_secret(part)
                if has_prefect:
                    bringup.up(stack_dir, project, _report)
            _report(name, CHANGED)


def _stop_if_abandoned() -> None:
    """Raise `_Abandoned` if the command that started this worker process has ended.

    The command never writes to this process's stdin, so stdin becomes readable only when the command closes it or dies.
    """
    if select.select([sys.stdin], [], [], 0)[0]:
        raise _Abandoned


def _report(name: str, text: str) -> None:
    _send_message({"name": name, "text": text})


def _send_message(message: dict[str, object]) -> None:
    with contextlib.suppress(BrokenPipeError):
        os.write(sys.stdout.fileno(), json.dumps(message).encode() + b"\n")


def main() -> None:
    """Run the helper process that rotates secrets. Its arguments are `STACK_DIR PROJECT NAME…`."""
    stack_dir, project, *names = sys.argv[1:]
    try:
        with contextlib.suppress(_Abandoned):
            _rotate_secrets(names, Path(stack_dir), Path(project))
    except TieringError as exc:
        _send_message({"error": exc.args[:4]})
        sys.exit(1)


if __name__ == "__main__":
    main()
