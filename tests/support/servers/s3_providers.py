"""Stand-ins for rented object stores: proxies on loopback that give their published answers, in front of a real store.

A client reaches a virtual host through `http_proxy`, so no name is resolved.
"""

from __future__ import annotations

import re
from contextlib import contextmanager
from dataclasses import dataclass, replace
from urllib.parse import parse_qs, urlencode, urlsplit

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from tests.support.servers.http_proxy import Answer, http_proxy
from tiering.model.buckets import PROVIDER_OPTIONS

DOMAINS = dict(zip(("oss", "cos", "b2", "r2", "gcs"), PROVIDER_OPTIONS, strict=True))
_HOST = "store.test"  # reached through our proxy, which Tiering would bypass for a name under .localhost


def error(status, code, message="", **headers):
    return Answer(status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode(), headers)


def forward_signed(request, settings):
    """Forward a request that was changed, with a new signature."""
    dropped = ("host", "authorization", "x-amz-date", "x-amz-security-token", "proxy-connection", "expect")
    headers = {name: value for name, value in request.headers.items() if name not in dropped}
    signed = AWSRequest(request.method, f"http://{request.server}{request.path}", headers, request.body)
    keys = Credentials(settings.s3_access_key.get_secret_value(), settings.s3_secret_key.get_secret_value())
    S3SigV4Auth(keys, "s3", settings.s3_region).add_auth(signed)
    return replace(request, headers=dict(signed.headers)).forward()


@dataclass
class _Provider:
    name: str
    settings: object

    def __call__(self, request):
        address = urlsplit(request.path)
        bucket, is_virtual, _ = request.headers["host"].partition(f".{_HOST}")
        if is_virtual:
            request.path = f"/{bucket}{address.path.removesuffix('/')}?{address.query}".removesuffix("?")
        elif code := {"oss": "SecondLevelDomainForbidden", "cos": "PathStyleDomainForbidden"}.get(self.name):
            return error(403, code, "Please use virtual hosted style to access.")
        query = parse_qs(address.query, keep_blank_values=True).keys()
        return getattr(self, self.name)(request, query) or forward_signed(request, self.settings)

    def oss(self, request, query):
        return self._refuse_conditions(request) or self.cos(request, query)

    def cos(self, request, query):
        request.headers.pop("if-none-match", None)
        if "delete" in query and "content-md5" not in request.headers:
            return error(400, "MissingArgument", "Missing Some Required Arguments.")
        if request.headers.get(f"x-{self.name}-forbid-overwrite") == "true" and not self._is_versioned(request):
            request.headers["if-none-match"] = "*"
            answer = forward_signed(request, self.settings)
            return error(409, "FileAlreadyExists") if answer.status == 412 else answer
        return None

    def b2(self, request, query):
        return self._refuse_conditions(request)

    def r2(self, request, query):
        changes_bucket = request.method == "PUT" and query & {"versioning", "object-lock"}
        has_part_checksum = "partNumber" in query and "x-amz-checksum-sha256" in request.headers
        asks_for_lock = "x-amz-bucket-object-lock-enabled" in request.headers
        if changes_bucket or has_part_checksum or asks_for_lock or query & {"versions", "versionId"}:
            return error(501, "NotImplemented", "not implemented")
        return None

    def gcs(self, request, query):
        request.headers.pop("if-none-match", None)
        if "delete" in query:
            return error(400, "NotImplemented", "POST ?delete is not implemented for buckets")
        if "versions" in query:
            answer = forward_signed(request, self.settings)
            return replace(answer, body=re.sub(rb"\bVersionId>", b"Generation>", answer.body))
        return None

    def _refuse_conditions(self, request):
        if request.method in ("PUT", "POST") and request.headers.keys() & {"if-none-match", "if-match"}:
            return error(501, "NotImplemented", "A header you provided implies functionality that is not implemented")
        return None

    def _is_versioned(self, request):
        inquiry = replace(request, method="GET", path=f"/{request.path.split('/')[1]}?versioning", headers={}, body=b"")
        return b"<Status>" in forward_signed(inquiry, self.settings).body


@contextmanager
def stand_in(name, settings, monkeypatch):
    """Yield a stand-in's URL, with the options that the provider's own host would imply."""
    options = PROVIDER_OPTIONS[DOMAINS[name]]
    with http_proxy(settings.s3_url, _Provider(name, settings)) as url:
        address = url
        if options.get("addressing") == "virtual":
            address = url.replace("127.0.0.1", _HOST)
            for variable, value in {"http_proxy": url, "no_proxy": "127.0.0.1"}.items():
                monkeypatch.setenv(variable, value)
                monkeypatch.setenv(variable.upper(), value)
        yield f"{address}?{urlencode(options)}"
