"""An owner's TimescaleDB hypertable: its chunks and jobs, writes to compressed rows, and the copy of leaving chunks.

stores/warm/timescale.py has the hypertables of the warm tier.
"""
