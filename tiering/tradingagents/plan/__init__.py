"""The names and values that all parts of the package share. Every command imports them, so they import no driver."""
