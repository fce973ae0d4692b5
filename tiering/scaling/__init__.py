"""Automatically add and remove Redis Cluster masters and PostgreSQL read replicas as the load changes.

Start with `api.py`, which works through the interface `ScaledStore` in `store.py`. `redis.py` and `postgres.py`
implement that interface, and `plan/decide.py` contains the scaling rules.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
