"""The statements of a repair, on the side copy and on production."""
