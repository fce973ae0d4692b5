"""Autoscale Redis Cluster masters and PostgreSQL read replicas.

Start with `api.py`. It works on a `ScaledStore` (`store.py`), which `redis.py` and `postgres.py` implement.
`plan/decide.py` holds the scaling rules.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
