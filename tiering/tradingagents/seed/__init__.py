"""Generate deterministic sample data for the shipped datasets: `tiering seed`. Start with api.py."""
