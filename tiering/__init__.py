"""Storage tiering and recovery for PostgreSQL, MongoDB, Redis and S3.

There is one package per feature; CONTRIBUTING.md lists them, and which may import which. Inside a feature, `plan`
holds the pure decisions, `stores` the adapters that only this feature uses, and `api` what commands and tasks call.

Applications import this package; it never imports Prefect.
"""
