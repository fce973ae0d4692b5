"""Temporary, isolated servers ("scratch servers") for test restores, recovery tests and point-in-time recovery."""
