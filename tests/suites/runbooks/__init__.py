"""The runbooks, followed as they are printed. Read `pages.py` first."""
