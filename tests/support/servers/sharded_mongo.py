"""A sharded MongoDB cluster behind a mongos."""

import signal
from contextlib import ExitStack, contextmanager

import pytest
from pydantic import SecretStr
from pymongo import MongoClient

from tiering.embedded.binaries import find_mongod
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process


@contextmanager
def sharded_cluster(directory):
    """Start a sharded cluster whose config server is its only shard."""
    mongod = find_mongod()
    port = choose_port(set())
    if not (mongos := mongod.with_name("mongos")).exists():
        pytest.skip("needs mongos")
    router_port = choose_port({port})
    with ExitStack() as servers:

        def start(program, port, *options):
            words = [str(program), f"--port={port}", "--bind_ip=127.0.0.1", "--nounixsocket", *options]
            command = ServerCommand(
                program.name, words, directory / f"{port}.log", bare_environment(directory), directory
            )
            servers.callback(stop_process, spawn(command), signal.SIGKILL, 30)
            client = MongoClient("127.0.0.1", port, directConnection=True, serverSelectionTimeoutMS=120_000)
            return servers.enter_context(client).admin

        config = start(mongod, port, "--configsvr", "--replSet=config", f"--dbpath={directory}")
        config.command("replSetInitiate")
        start(mongos, router_port, f"--configdb=config/127.0.0.1:{port}").command("transitionFromDedicatedConfigServer")
        yield SecretStr(f"mongodb://127.0.0.1:{router_port}/crm")
