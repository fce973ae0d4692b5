"""Autoscaling of Redis Cluster masters and PostgreSQL read replicas.

Start with `api.py`, the scaler. It works on a `Store` (`store.py`), implemented in `redis.py` and `postgres.py`.
`plan/decide.py` holds the scaling rules.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
