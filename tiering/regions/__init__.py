"""Multi-region operation: replication status, failover, fencing and bucket mirroring.

Read `failover.py` first; `preflight.py` checks a failover, and `switchover.py` adds what one without loss needs.
`lease.py` and `guard.py` prevent split-brain. Commands and tasks call the module of their subject: `status`,
`failover`, `abort`, `guard`, `mirrors`, `drill`, `loss` and `embedded`.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
