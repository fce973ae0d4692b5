"""Run in several regions: report replication status, fail over, block writes, and mirror S3 buckets.

Read `failover.py` first. `preflight.py` checks that a failover can succeed, and `switchover.py` adds the steps of a
planned failover that loses no data. `lease.py` and `guard.py` prevent two regions from accepting writes at once
(split-brain). Commands and tasks call these modules directly: `status`, `failover`, `abort`, `guard`, `mirrors`,
`drill`, `loss` and `embedded`.

Three terms are used throughout. To fence a region is to block writes to its databases. The witness is an S3 bucket that
records which region is the primary. The guard is the process that fences its own region when that region may no longer
be the primary.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
