"""Multi-region operation: replication status, failover, fencing and bucket mirroring.

Read `failover.py` first; `switchover.py` adds what a failover without loss needs. `lease.py` and `guard.py` prevent
split-brain. Commands and tasks call the module of their subject: `status`, `failover`, `guard`, `mirror`, `drill`,
`loss` and `embedded`.
"""
