"""`python -m tests.access.hosted NAME`: programs that fork or exit with an open client. Each asserts for itself."""

from __future__ import annotations

import asyncio
import atexit
import os
import signal
import sys
from contextlib import AsyncExitStack, ExitStack
from datetime import UTC, datetime
from functools import partial

from tiering import errors
from tiering.access import SESSION, Budgets, open_access, open_sync_access

BUDGETS = Budgets(hot=20, warm=20, write=20)
USERS = [f"hosted-{number}" for number in range(50)]
TABLE = "user_configurations"
resources = ExitStack()
async_resources = AsyncExitStack()


def rows_of(user):
    return [{"user_id": user, "settings": {"of": user}, "updated_at": datetime.now(UTC)}]


def in_children_and_parent(in_child, in_parent):
    children = []
    for name in ("first", "second"):
        if not (pid := os.fork()):
            signal.alarm(80)
            in_child(name)
            sys.exit()  # with exit handlers and finalizers, as a worker of gunicorn
        children.append(pid)
    in_parent("during")
    assert [os.waitpid(pid, 0)[1] for pid in children] == [0, 0]
    in_parent("after")


def use(access, wait, name):
    for user in USERS:
        wait(access.put(SESSION.key(user), user))
    assert [wait(access.get(SESSION.key(user))) for user in USERS] == USERS
    wait(access.write(TABLE, rows_of(name), mode="analytical"))
    assert wait(access.flush())
    assert wait(access.read_row(TABLE, user_id=name))["settings"] == {"of": name}


def fork_sync():
    with open_sync_access(budgets=BUDGETS) as access:
        work = partial(use, access, lambda result: result)
        work("before")
        in_children_and_parent(work, work)


def fork_async():
    loop = asyncio.new_event_loop()
    access = loop.run_until_complete(async_resources.enter_async_context(open_access(budgets=BUDGETS)))
    use(access, loop.run_until_complete, "before")

    def assert_refused(wait, words):
        try:
            answer = wait(access.get(SESSION.key(USERS[0])))
        except errors.PermanentError as exc:
            answer = exc.cause
        assert words in answer, answer

    def in_child(name):
        assert_refused(loop.run_until_complete, "before a fork")
        with asyncio.Runner() as runner:
            use(access, runner.run, name)
            runner.run(async_resources.aclose())

    in_children_and_parent(in_child, partial(use, access, loop.run_until_complete))
    assert_refused(asyncio.run, "another event loop")
    atexit.register(lambda: loop.run_until_complete(async_resources.aclose()))


def close_at_exit():
    atexit.register(resources.close)
    access = resources.enter_context(open_sync_access(budgets=BUDGETS))
    atexit.register(access.write, TABLE, rows_of("last"), mode="analytical")


def never_close():
    resources.enter_context(open_sync_access(budgets=BUDGETS)).write(TABLE, rows_of("last"), mode="analytical")


if __name__ == "__main__":
    globals()[sys.argv[1]]()
