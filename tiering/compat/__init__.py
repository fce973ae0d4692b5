"""What only an upgraded installation needs: the defaults and file layouts of earlier releases.

`shipped_policy.py` keeps an installation on its release's policy, `plan/` has what older policy files rely on without
stating it, and `long_values.py` reads oversized Parquet pages.

The settings, the policy parser and the stores import this package, so it cannot use them. An upgrade step that needs
servers stays with its feature: `embedded/migration/` and `backup/migration.py` (SecantusDB),
`lifecycle/definitions/evidence.py`, and `tradingagents/adoption/rederive.py`.
"""
