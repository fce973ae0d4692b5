"""The platform's MongoDB, which its owner restarts with or without a replica set.

With `mongod-5.0` on PATH, as in `make engines`, it runs with the feature compatibility version 4.4. It then writes the
oplog format of the platform's image.
"""

import shutil
import signal
from contextlib import contextmanager

from pydantic import SecretStr
from pymongo import MongoClient

from tests.support.wait import wait_until
from tiering.embedded.binaries import find_mongod
from tiering.embedded.ports import choose_port
from tiering.embedded.processes import ServerCommand, bare_environment, spawn, stop_process

OLD_MONGOD = shutil.which("mongod-5.0")


class PlatformMongo:
    def __init__(self, home):
        self.home = home
        self.port = choose_port(set())
        self.url = self.url_of("admin")
        self._process = None
        home.mkdir()
        (home / "key").write_text("ofatest")
        (home / "key").chmod(0o600)

    def url_of(self, user):
        address = f"{user}:of-a-test@127.0.0.1:{self.port}"
        return SecretStr(f"mongodb://{address}/tradingagents?authSource=admin&directConnection=true")

    def connect(self):
        return MongoClient(self.url.get_secret_value(), appname="tiering test", serverSelectionTimeoutMS=600_000)

    def restart(self, *, has_oplog):
        is_new = self._process is None
        self.stop()
        words = [OLD_MONGOD or find_mongod(), f"--port={self.port}", f"--dbpath={self.home}", "--auth"]
        words += ["--bind_ip=127.0.0.1", "--nounixsocket", "--wiredTigerCacheSizeGB=0.25"]
        if has_oplog:
            words += ["--replSet=rs0", f"--keyFile={self.home / 'key'}", "--oplogSize=64"]
            words += ["--setParameter=shutdownTimeoutMillisForSignaledShutdown=0"]
        self._process = spawn(ServerCommand("mongod", words, self.home / "log", bare_environment(self.home), self.home))
        if is_new:
            with MongoClient("127.0.0.1", self.port, serverSelectionTimeoutMS=600_000) as anybody:
                anybody.admin.command("createUser", "admin", pwd="of-a-test", roles=["root"])
        with self.connect() as client:
            if is_new and OLD_MONGOD:
                client.admin.command("setFeatureCompatibilityVersion", "4.4")
            if has_oplog and not client.local.system.replset.find_one():
                client.admin.command("replSetInitiate")
            wait_until(lambda: client.admin.command("hello")["isWritablePrimary"], "the platform's server")

    def stop(self):
        if self._process:
            stop_process(self._process, signal.SIGTERM, 120)


@contextmanager
def platform_mongo(home):
    """Yield a standalone server."""
    server = PlatformMongo(home)
    try:
        server.restart(has_oplog=False)
        yield server
    finally:
        server.stop()
