"""Monitoring: metrics, alerts, the web pages and `tiering doctor`.

Read `api.py` first, then `polling.py`. The metrics are defined in `plan/metrics.py` and the alert rules in
`plan/alerts.py`; `plan/causes.py` says which alerts an outage replaces. `stores/collectors.py` reads the servers. The
pages are in `pages/`.

A failure must reach a person once, also when Prefect is down. The monitor therefore reads runs and backups as metrics,
and a failure counts until a later run completes. One that is repaired within two minutes sends nothing, and delivery is
at least once. First backups are ordinary runs, so that their failures are seen too.

Rejected alternatives:

- Prefect automations with notification blocks: they send one message per run, know nothing of quarantines or backup
  ages, would copy the channels' secrets to a shared server, and stop with it.
- Failure hooks in the flows: a killed process runs none, and a late run has no process.
- Test restores in the services' process: it has neither the worker's scratch space nor its mounts, and a failure would
  have no run to look at.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
