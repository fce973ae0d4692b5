"""The one way to begin an operation that changes rows: declarations.py says what each needs, and entry.py does it."""
