"""The embedded stack: PostgreSQL, Redis, MongoDB and S3 servers in one directory, without root or Docker.

Read `stack` first. Each server has a module that implements `service.Service`. `install/` downloads the programs,
`scratch/` starts temporary servers for restores, and `regions/` simulates several regions on one machine.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
