"""Stubs and markers on the application's server, and their record in the ledger."""
