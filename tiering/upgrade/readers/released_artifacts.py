"""The copies of rows that earlier releases left where an erasure cannot reach them."""

QUARANTINE_SAMPLES = (
    "sample rows in the Prefect artifacts of earlier releases' quarantines, until their flow runs are deleted"
)
"""A line for the erasure certificate's list of what is out of reach."""
