"""Turn a collection's `move_when` setting into a MongoDB filter, and check that the server accepts it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from bson import json_util
from bson.errors import BSONError
from pymongo.errors import OperationFailure

from tiering import errors
from tiering.model import Dataset
from tiering.model.document_time import Filter
from tiering.policy.obstacles import Obstacle
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors

_UNAUTHORIZED = 13


def may_move_filter(dataset: Dataset) -> Filter:
    """Return the filter for the documents that meet a dataset's `move_when`. Raise PolicyError for a bad value."""
    try:
        query: Filter = json.loads(dataset.move_when, object_hook=_decode_value)
    except (BSONError, ArithmeticError, LookupError, TypeError, ValueError) as exc:
        cause = f"the filter has a value that is not valid Extended JSON: {exc}"
        raise errors.PolicyError("read `move_when` of", dataset.name, cause, _remedy(dataset)) from None
    return query


def _decode_value(value: dict[str, Any]) -> Any:
    # The driver would take the operator `$regex` for a value, and drop the operators next to it.
    return value if "$regex" in value else json_util.object_hook(value)


def find_filter_obstacles(server: MongoDatabase, dataset: Dataset) -> Iterator[Obstacle]:
    """Report a problem if MongoDB rejects the dataset's `move_when`. No document is read."""
    if not dataset.move_when:
        return
    with map_errors("query", dataset.hot_collection):
        try:
            query = {"_id": {"$in": []}, "$nor": [may_move_filter(dataset)]}
            server.collection(dataset.hot_collection).find_one(query)
        except errors.PolicyError as exc:
            yield Obstacle(f"`move_when` is not a valid filter: {exc.cause}", exc.hint)
        except OperationFailure as exc:
            if exc.code == _UNAUTHORIZED or type(exc) is not OperationFailure:
                raise
            yield Obstacle(f"`move_when` is not a valid filter: {(exc.details or {}).get('errmsg')}", _remedy(dataset))


def _remedy(dataset: Dataset) -> str:
    return f"Correct `move_when` of the dataset {dataset.name} in the policy file."
