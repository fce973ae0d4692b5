"""TLS for Redis connections that bypass redis-py, configured by the same URL parameters."""

from __future__ import annotations

import ssl

from pydantic import SecretStr

from tiering import errors
from tiering.stores.redis.urls import parse_redis_url

EXCLUDED_CHECKS = ssl.VERIFY_X509_STRICT
"""Unlike `redis-cli`, Python rejects a CA without a key usage, which is what `openssl req -x509` makes by default.

The certificate's chain, validity and host name are still verified.
"""


def tls_context(url: SecretStr) -> ssl.SSLContext | None:
    """Create the TLS context for a `rediss://` URL. Return None for other URLs.

    Raises:
        SettingsError: a certificate or key file cannot be used.
    """
    parts = parse_redis_url(url)
    if not parts.is_tls:
        return None
    options = parts.options
    context = ssl.create_default_context()
    context.verify_flags &= ~EXCLUDED_CHECKS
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
    ignores_hostname = options.get("ssl_check_hostname", "").lower() in ("0", "f", "false", "n", "no")
    context.check_hostname = is_verified and not ignores_hostname
    context.verify_mode = ssl.CERT_REQUIRED if is_verified else ssl.CERT_NONE
    return context
