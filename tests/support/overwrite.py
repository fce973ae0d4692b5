"""Overwrite an object, which the product itself never does."""

import hashlib


def put_new_version(bucket, key, data):
    assert bucket.is_versioned()
    bucket._put(key, data, hashlib.sha256(data).hexdigest())
