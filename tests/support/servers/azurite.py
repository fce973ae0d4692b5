"""Azurite, Microsoft's emulator of Azure Blob Storage, on loopback. `make engines` puts it on PATH."""

from __future__ import annotations

import base64
import os
import secrets
import shutil
import signal
import socket
import tempfile
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.support.wait import wait_until
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process
from tiering.model.buckets import parse_remote
from tiering.stores.objects.azure import open_container

PROGRAM = shutil.which("azurite-blob")
ACCOUNT = "acme"


def skip_without_azurite():
    if not PROGRAM:
        pytest.skip("run `make engines`")


@dataclass(frozen=True)
class Azurite:
    """A running server with one account."""

    url: str
    key: str

    @property
    def login(self):
        """The connection string. It sends every request for the account's usual address to this server."""
        return f"AccountName={ACCOUNT};AccountKey={self.key};BlobEndpoint={self.url}/{ACCOUNT}"

    def address(self, path):
        """Return what a user writes in TIERING_LAKE for `container/prefix`."""
        return f"https://{ACCOUNT}.blob.core.windows.net/{path}"

    def through(self, proxy):
        return replace(self, url=proxy.url)

    def open(self, path):
        """Return Tiering's adapter for `container/prefix`."""
        return open_container(parse_remote(self.address(path)), SecretStr(self.login))

    def container(self, name):
        """Return Microsoft's client, which knows nothing of the adapter."""
        from azure.storage.blob import ContainerClient

        return ContainerClient.from_connection_string(self.login, name, api_version="2025-11-05")


@contextmanager
def run_azurite(*options):
    """Yield a new server. It accepts the newest version of the API too, which other readers of the lake send."""
    assert PROGRAM, "azurite-blob is not on PATH; `make engines` installs it in build/engines"
    port = choose_port(set())
    key = base64.b64encode(secrets.token_bytes(64)).decode()

    def is_listening():
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    with tempfile.TemporaryDirectory(prefix="tiering-azurite-") as directory:
        home = Path(directory)
        words = [PROGRAM, "--blobHost", "127.0.0.1", "--blobPort", str(port), "--location", home, *options]
        words += ["--silent", "--disableTelemetry", "--skipApiVersionCheck"]
        variables = bare_environment(home) | {"PATH": os.environ["PATH"], "AZURITE_ACCOUNTS": f"{ACCOUNT}:{key}"}
        process = spawn(ServerCommand("azurite", words, home / "log", variables, home))
        try:
            wait_until(is_listening, "Azurite listens")
            yield Azurite(f"{'https' if '--cert' in options else 'http'}://127.0.0.1:{port}", key)
        finally:
            stop_process(process, signal.SIGKILL, 30)
