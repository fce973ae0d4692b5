"""Support for the defaults and file formats of earlier Tiering releases, for installations that were upgraded.

`shipped_policy.py` keeps an installation on the built-in policy that it started with. `plan/` has the defaults that
older policy files rely on. `long_values.py` reads the oversized Parquet pages that early releases wrote.

The settings, the policy parser and the database adapters import this package, so it must not import them. Upgrade steps
that need a server are therefore in other packages: `embedded/migration/`, `backup/migration.py`,
`lifecycle/definitions/evidence.py` and `tradingagents/adoption/rederive.py`.
"""
