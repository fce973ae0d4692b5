"""TLS for Redis connections that bypass redis-py, configured by the same URL parameters."""

from __future__ import annotations

import ssl

from pydantic import SecretStr
from redis.connection import parse_url

from tiering import errors


def tls_context(url: SecretStr) -> ssl.SSLContext | None:
    """Create the TLS context for a `rediss://` URL. Return None for other URLs.

    Raises:
        SettingsError: a certificate or key file cannot be used.
    """
    if not url.get_secret_value().startswith("rediss:"):
        return None
    options = parse_url(url.get_secret_value())  # type: ignore[no-untyped-call]
    context = ssl.create_default_context()
    try:
        if "ssl_ca_certs" in options or "ssl_ca_path" in options:
            context.load_verify_locations(options.get("ssl_ca_certs"), options.get("ssl_ca_path"))
        if "ssl_certfile" in options:
            context.load_cert_chain(
                options["ssl_certfile"], options.get("ssl_keyfile"), options.get("ssl_password", "")
            )
    except OSError as exc:
        hint = "Check the files in ssl_ca_certs, ssl_certfile and ssl_keyfile."
        raise errors.SettingsError("read settings", "TIERING_REDIS_URL", str(exc), hint) from None
    is_verified = options.get("ssl_cert_reqs") != "none"
    context.check_hostname = is_verified and options.get("ssl_check_hostname", True)
    context.verify_mode = ssl.CERT_REQUIRED if is_verified else ssl.CERT_NONE
    return context
