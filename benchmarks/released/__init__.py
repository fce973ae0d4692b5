"""Today's code beside that of the last release."""
