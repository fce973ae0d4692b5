"""Get data into the hot tier.

`files` loads tabular files, `platform` migrates a TradingAgents-CN database, and `seed` generates sample data.
"""
