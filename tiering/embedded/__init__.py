"""The embedded stack: PostgreSQL, Redis, MongoDB and S3 servers in one directory, without root or Docker.

Read `stack` first. Each server has a module that implements `service.Service`. `install/` downloads the programs,
`scratch/` starts temporary servers for restores, and `regions/` simulates several regions on one machine.
"""

from importlib import import_module
from typing import TYPE_CHECKING

__all__ = ["SERVICES", "Stack", "find_given_services", "find_unused_services"]

if TYPE_CHECKING:
    from tiering.embedded.external_services import find_given_services
    from tiering.embedded.required_servers import find_unused_services
    from tiering.embedded.stack import SERVICES, Stack
else:
    # On demand: `stack` imports every driver, which `wal-fetch` and the other users of `processes` do not need.
    _MODULES = {"find_given_services": "external_services", "find_unused_services": "required_servers"}

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES.get(name, 'stack')}"), name)
