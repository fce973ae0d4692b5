"""Helpers for `tiering.settings`: reading `.env` files, calling Prefect's API, and configuring HTTP proxies."""
