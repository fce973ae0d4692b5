"""The lake service of an installation, which can stop and return at the same address."""

from contextlib import ExitStack

from tests.support.servers.lake_service import running_lake_service
from tiering.embedded.ports import choose_port
from tiering.settings import load_settings


class SiteLakeService:
    """Give the installation `address` as TIERING_LAKE_SERVICE_LISTEN. `counts` are those of the running service."""

    def __init__(self):
        self.address = f"127.0.0.1:{choose_port(set())}"
        self.counts = None
        self._running = ExitStack()

    def configure(self, settings):
        return settings.model_copy(update={"lake_service_listen": self.address})

    def start(self, site):
        if self.counts is None:
            with site.entered():
                service = running_lake_service(load_settings(), listen=self.address)
                self.counts = self._running.enter_context(service).counts

    def close(self):
        self.counts = None
        self._running.close()
