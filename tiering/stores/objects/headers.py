"""Make botocore reject HTTP responses with truncated headers."""

from __future__ import annotations

from typing import TYPE_CHECKING

import botocore
from botocore import awsrequest

from tiering.errors import Unsupported
from tiering.stores.objects.responses import StrictResponse

if TYPE_CHECKING:
    from botocore.client import BaseClient


def reject_truncated_headers(client: BaseClient) -> None:
    """Make a botocore client treat truncated headers as a lost connection, which it retries.

    Raises:
        Unsupported: botocore has renamed the private attributes that this needs.
    """
    try:
        pool_classes = client._endpoint.http_session._pool_classes_by_scheme
    except AttributeError as exc:
        cause = f"with botocore {botocore.__version__}, Tiering cannot detect a truncated response ({exc})"
        hint = "Upgrade Tiering, or install the version of botocore that is listed in Tiering's constraints.txt."
        raise Unsupported("connect to", "S3", cause, hint) from exc
    pool_classes.update(http=_Pool, https=_TlsPool)


class _Pool(awsrequest.AWSHTTPConnectionPool):  # type: ignore[misc]
    class ConnectionCls(awsrequest.AWSHTTPConnection):  # type: ignore[misc]
        response_class = StrictResponse


class _TlsPool(awsrequest.AWSHTTPSConnectionPool):  # type: ignore[misc]
    class ConnectionCls(awsrequest.AWSHTTPSConnection):  # type: ignore[misc]
        response_class = StrictResponse
