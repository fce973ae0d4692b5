"""A private CA as most guides make one, including Redis's own: with OpenSSL's defaults, and so without a key usage."""

import subprocess
from pathlib import Path


def issue_certificate(directory: Path) -> tuple[Path, Path]:
    """Return the files with a new CA's certificate, and with the key and certificate that it issued for localhost."""
    authority = directory / "ca.crt"
    authority_key = directory / "ca.key"
    server = directory / "server.pem"
    create = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes"]
    for arguments in (
        ["-subj", "/CN=ca", "-keyout", authority_key, "-out", authority],
        [
            *("-subj", "/CN=server", "-keyout", server, "-out", server, "-CA", authority, "-CAkey", authority_key),
            *("-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=IP:127.0.0.1,DNS:localhost"),
        ],
    ):
        subprocess.run([*create, *arguments], check=True, capture_output=True)
    return authority, server
