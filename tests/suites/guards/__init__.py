"""Check that the tests notice the removal of each guard. See `python -m tests.suites.guards --help`."""
