"""Adapters that backups, drills and regions share: heartbeat ledgers, schema shapes and scratch servers."""
