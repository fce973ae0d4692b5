"""The values that all parts of the package share."""
