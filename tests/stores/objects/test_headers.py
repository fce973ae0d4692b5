"""The protection against truncated headers is never left out in silence."""

import botocore.session
import pytest

from tiering import errors
from tiering.stores.objects.headers import reject_truncated_headers


def test_a_client_that_cannot_be_protected_is_refused():
    client = botocore.session.Session().create_client(
        "s3", "us-east-1", aws_access_key_id="a", aws_secret_access_key="b"
    )
    del client._endpoint.http_session._pool_classes_by_scheme
    with pytest.raises(errors.Unsupported, match=f"botocore {botocore.__version__}"):
        reject_truncated_headers(client)
