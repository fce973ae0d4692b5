"""Define the dataset properties that are fixed in code and cannot be set in the policy file.

An example is whether small Parquet files are combined. All datasets have the default values, except the built-in
dataset `originals`, which stores exact copies of MongoDB documents.
"""

from __future__ import annotations

from dataclasses import dataclass

from tiering.policy.trading_names import is_originals


@dataclass(frozen=True, slots=True)
class DatasetTraits:
    """The properties of a dataset that the policy file cannot set. The defaults are those of an ordinary dataset.

    Attributes:
        expires: Whether the dataset must have a retention setting. If false, it must not have one.
        compacts_small_files: Whether compaction combines the dataset's small Parquet files.
        unique_texts, blob_column: The options of `write_parquet` for the dataset's Parquet files.
    """

    expires: bool = True
    compacts_small_files: bool = True
    unique_texts: tuple[str, ...] = ()
    blob_column: str = ""


def dataset_traits(name: str, key: object) -> DatasetTraits:
    """Return the properties that the policy file cannot set, such as whether data may expire, for this dataset name and
    key.

    The key need not be validated yet.
    """
    if not is_originals(name, key):
        return DatasetTraits()
    return DatasetTraits(
        expires=False,  # originals are the only copy of trimmed documents
        compacts_small_files=False,  # they are read by key, and a compacted file would store them twice
        unique_texts=("id", "version"),
        blob_column="document",
    )
