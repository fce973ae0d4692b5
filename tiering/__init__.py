"""Storage tiering and recovery for PostgreSQL, MongoDB, Redis and S3.

There is one package per feature, and a package imports only those listed after it: cli, monitor, regions, scaling,
erasure, ingest, access, recovery, backup, query, lifecycle, embedded, stores, policy, model. Inside a feature, `plan`
holds the pure decisions, `stores` the adapters that only this feature uses, and `api` what commands and tasks call.

Applications import this package; it never imports Prefect.
"""
