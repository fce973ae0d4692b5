"""The commands that import or generate data: `load`, `seed` and `adopt`."""
