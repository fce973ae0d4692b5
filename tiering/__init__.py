"""Storage tiering and recovery for PostgreSQL, MongoDB, Redis and S3.

Each feature has its own subpackage. CONTRIBUTING.md lists the subpackages and the imports that are allowed between
them. Within a feature, `plan` contains logic without I/O, and `stores` contains the code that accesses databases and
buckets. A feature's public interface is its `api.py` and the names in its `__init__.pyi`.

Applications can import this package without Prefect. Only `tiering.tasks` imports Prefect.
"""
