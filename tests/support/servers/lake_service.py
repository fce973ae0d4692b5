"""The lake service, in this process."""

from collections import Counter
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace

from tiering.context import load_policies
from tiering.lake_service.limits import ServiceLimits, ServiceUsage
from tiering.lake_service.listener import LakeListener
from tiering.stores.opening import open_stores
from tiering.stores.postgres.lake_server import LakeEndpoint


@dataclass(frozen=True)
class RunningLakeService:
    endpoint: LakeEndpoint
    counts: Counter
    log: list

    @property
    def address(self):
        return f"{self.endpoint.host}:{self.endpoint.port}"


@contextmanager
def running_lake_service(settings, policies=None, listen="127.0.0.1:0", **limits):
    """Serve on a free port. Without `policies`, follow the settings' file. `limits` are fields of `ServiceLimits`."""
    settings = settings.model_copy(update={"lake_service_listen": listen, "policies": settings.policies.absolute()})
    usage = ServiceUsage(
        replace(ServiceLimits(settings.lake_service_readers, settings.lake_service_reader_bytes), **limits)
    )
    log = []

    def current_stores():
        return replace(stores, policies=policies or load_policies(settings.policies))

    with (
        open_stores(settings, policies or load_policies(settings.policies), migrates=False) as stores,
        closing(LakeListener(settings, current_stores, usage, log.append)) as listener,
    ):
        yield RunningLakeService(replace(stores.lake_endpoint, port=listener.port), usage.counts, log)
