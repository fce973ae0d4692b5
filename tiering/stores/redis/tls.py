"""TLS for the connections to Redis that we open ourselves, by the words of a URL that redis-py knows."""

from __future__ import annotations

import ssl

from pydantic import SecretStr
from redis.connection import parse_url

from tiering import errors


def tls_context(url: SecretStr) -> ssl.SSLContext | None:
    """Make what a `rediss://` URL asks for; None for any other.

    Raises:
        SettingsError: a file that it names cannot be used.
    """
    if not url.get_secret_value().startswith("rediss:"):
        return None
    words = parse_url(url.get_secret_value())  # type: ignore[no-untyped-call]
    context = ssl.create_default_context()
    try:
        if "ssl_ca_certs" in words or "ssl_ca_path" in words:
            context.load_verify_locations(words.get("ssl_ca_certs"), words.get("ssl_ca_path"))
        if "ssl_certfile" in words:
            context.load_cert_chain(words["ssl_certfile"], words.get("ssl_keyfile"), words.get("ssl_password", ""))
    except OSError as exc:
        hint = "Check the files in ssl_ca_certs, ssl_certfile and ssl_keyfile."
        raise errors.SettingsError("read settings", "TIERING_REDIS_URL", str(exc), hint) from None
    is_verified = words.get("ssl_cert_reqs") != "none"
    context.check_hostname = is_verified and words.get("ssl_check_hostname", True)
    context.verify_mode = ssl.CERT_REQUIRED if is_verified else ssl.CERT_NONE
    return context
