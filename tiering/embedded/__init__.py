"""The embedded stack: PostgreSQL, Redis, MongoDB and S3 servers in one directory, without root or Docker.

Read `stack` first. Each server has a module that implements `service.Service`. `install/` downloads the programs,
`scratch/` starts temporary servers for restores, and `regions/` simulates several regions on one machine.
"""

from tiering.embedded.external_services import find_given_services
from tiering.embedded.required_servers import find_unused_services
from tiering.embedded.stack import SERVICES, Stack

__all__ = ["SERVICES", "Stack", "find_given_services", "find_unused_services"]
