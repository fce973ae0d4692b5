"""Storage tiering and recovery for PostgreSQL, MongoDB, Redis and S3.

There is one package per feature; CONTRIBUTING.md lists them, and which may import which. Inside a feature, `plan`
holds the pure decisions, and `stores` the adapters that only this feature uses. Other packages import only its door:
`api.py`, and the names that an `__init__.pyi` lists.

Applications import this package; only `tiering.tasks` imports Prefect.
"""
