"""Look at a bucket: how long it takes to say that it is there."""

from __future__ import annotations

import time

from tiering.model.watched import Look, Series
from tiering.stores.objects.s3 import S3Objects


class BucketLook:
    """One bucket, looked at again and again."""

    def __init__(self, bucket: S3Objects, name: str) -> None:
        self._bucket, self._name = bucket, name
        self._has_client = False

    def __call__(self) -> Look:
        """Ask once.

        Raises:
            StoreUnavailable, AccessDenied, NotFound: what it says.
        """
        began = time.perf_counter()
        self._bucket.demand_bucket()
        seconds = time.perf_counter() - began
        if not self._has_client:  # the first time a client is made, which says nothing of the store
            self._has_client = True
            return Look()
        return Look({Series("storage_latency", self._name): seconds})
