"""Prepare the collections of a documents dataset."""

from __future__ import annotations

from tiering.lifecycle.documents.places import hot, warm
from tiering.model import Column, Dataset
from tiering.stores.bson.columns import document_columns
from tiering.stores.opening import Stores

ASKED_BY = ("symbol", "session_id")
"""Declared fields that applications ask by (docs/guides/queries.md)."""


def install(stores: Stores, dataset: Dataset) -> tuple[Column, ...]:
    """Index both collections, by time and by what is asked for; return the dataset's columns in the lake.

    May be called again.
    """
    asked_by = [field.path for field in dataset.fields if field.name in ASKED_BY]
    for place in (hot(stores, dataset), warm(stores, dataset)):
        place.documents.prepare(place.collection, place.time_field, asked_by)
    return document_columns(dataset)
