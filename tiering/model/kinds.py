"""Choose an implementation depending on whether a dataset is a table, a MongoDB collection or a set of files."""

from __future__ import annotations

from typing import assert_never

from tiering.model import Dataset, Form


def select_by_kind[T](dataset: Dataset, *, table: T, documents: T, files: T | None) -> T:
    """Return `table`, `documents` or `files`, depending on what the dataset consists of.

    Every kind is a required argument, so the type checker finds each place that a new kind must implement.
    Pass `files=None` if the caller has already refused or skipped datasets of files.
    """
    match dataset.form:
        case Form.TABLE:
            return table
        case Form.DOCUMENTS:
            return documents
        case Form.FILES:
            assert files is not None, f"{dataset.name} is a dataset of files, which has no rows"
            return files
        case unknown_form:
            assert_never(unknown_form)
