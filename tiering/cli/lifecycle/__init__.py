"""Commands of the data lifecycle."""
