"""The handbook and the README, followed as they are printed. `tests/suites/runbooks/pages.py` runs their commands."""
