"""The FastAPI application of `web.py`, with a client that each worker opens, or one that it inherits through a fork."""

import asyncio
import atexit
import os
from contextlib import ExitStack, asynccontextmanager
from datetime import UTC, datetime

import uvloop
from fastapi import FastAPI
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import JSONResponse

from tiering import errors
from tiering.access import PREFS, SESSION, Budgets, SyncAccess, open_access, open_sync_access

TABLE = "user_configurations"
BUDGETS = Budgets(hot=1.0, warm=2.0)


@asynccontextmanager
async def lifespan(app):
    assert isinstance(asyncio.get_running_loop(), uvloop.Loop)
    if hasattr(app.state, "access"):
        yield
        await call("flush")  # uvicorn ends by raising SIGTERM again, which skips exit handlers
    else:
        async with open_access(budgets=BUDGETS) as app.state.access:
            yield


app = FastAPI(lifespan=lifespan)


def preloaded():
    """Open and use the client in gunicorn's master, so that the workers inherit connections and a journal."""
    resources = ExitStack()
    atexit.register(resources.close)
    access = app.state.access = resources.enter_context(open_sync_access(budgets=BUDGETS))
    access.get(SESSION.key("nobody"), budget=30)
    access.recover()
    return app


async def call(name, *arguments, **options):
    method = getattr(app.state.access, name)
    if isinstance(app.state.access, SyncAccess):
        return await run_in_threadpool(method, *arguments, **options)
    return await method(*arguments, **options)


def reply(value, source=""):
    return JSONResponse({"value": value, "source": source, "worker": os.getpid()})


@app.exception_handler(errors.TransientError)
async def unavailable(_request, error):
    return JSONResponse(str(error), 503)


@app.get("/session/{user}")
async def read_session(user: str):
    return reply(await call("get", SESSION.key(user)))


@app.get("/prefs/{user}")
async def read_preferences(user: str):
    answer = await call("look", PREFS.key(user))
    return reply(answer.value, answer.source)


@app.get("/row/{user}")
async def read_row(user: str):
    row = await call("read_row", TABLE, user_id=user)
    return reply(row and row["settings"])


@app.put("/{mode}/{user}/{version}")
async def write(mode: str, user: str, version: str):
    value = {"user": user, "version": version}
    if mode == "session":
        return reply(await call("put", SESSION.key(user), value))
    row = {"user_id": user, "settings": value, "updated_at": datetime.now(UTC)}
    return reply((await call("write", TABLE, [row], mode=mode)).is_durable)


@app.post("/flush")
async def flush():
    return reply(await call("flush"))
