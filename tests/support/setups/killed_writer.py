"""A client that is killed right after an acknowledgement, so that its journal has rows to replay."""

import asyncio
import multiprocessing
import os
import signal
from contextvars import Context

from tests.support.setups.access_client import EASY
from tests.support.wait import finish
from tiering.access import open_access


def run_and_kill(settings, work):
    """Run `await work(access)` in a process that gets SIGKILL as soon as it returns."""

    async def run():
        async with open_access(settings, budgets=EASY) as access:
            await work(access)
            os.kill(os.getpid(), signal.SIGKILL)

    process = multiprocessing.get_context("fork").Process(target=lambda: Context().run(asyncio.run, finish(run())))
    process.start()
    process.join(120)
    exit_code = process.exitcode
    process.kill()
    assert exit_code == -signal.SIGKILL, "the writer failed by itself"


def write_and_kill(settings, dataset, rows):
    """Leave one analytical write in a journal."""
    run_and_kill(settings, lambda access: access.write(dataset, rows, mode="analytical"))
