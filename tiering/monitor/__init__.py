"""Monitoring: metrics, alerts, the status page and `tiering doctor`.

Read `api.py` first, then `polling.py`. The metrics are defined in `plan/metrics.py` and the alert rules in
`plan/alerts.py`; `stores/collectors.py` reads the servers.
"""
