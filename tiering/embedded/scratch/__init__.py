"""Scratch servers: temporary, isolated servers for test restores, drills and point-in-time recovery."""
