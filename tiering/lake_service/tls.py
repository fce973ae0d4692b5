"""Load or generate the TLS certificate of the lake service, through which PostgreSQL reads Parquet files on S3.

A self-signed certificate is enough, because SCRAM channel binding ties the login to it.
"""

from __future__ import annotations

import secrets
import ssl
import tempfile
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tiering import errors


@dataclass(frozen=True, slots=True)
class ServerCertificate:
    """A certificate that is ready for clients, and its hash for channel binding."""

    context: ssl.SSLContext
    binding_hash: bytes


def load_certificate(file: Path, password: bytes = b"") -> ServerCertificate:
    """Read a PEM file with a certificate and its key. Raises SettingsError."""
    hint = "TIERING_LAKE_SERVICE_TLS_FILE must be a PEM file with an RSA or ECDSA certificate and its unencrypted key."
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(file, password=password)
        certificate = x509.load_pem_x509_certificate(file.read_bytes())
    except (OSError, ValueError) as exc:
        raise errors.SettingsError("read", str(file), str(exc), hint) from exc
    if (algorithm := certificate.signature_hash_algorithm) is None:
        raise errors.SettingsError(
            "read",
            str(file),
            "the certificate's signature algorithm has no hash function, which SCRAM channel binding needs",
            hint,
        )
    if algorithm.name in ("md5", "sha1"):  # RFC 5929, section 4.1
        algorithm = hashes.SHA256()
    return ServerCertificate(context, certificate.fingerprint(algorithm))


def generate_certificate(scratch_dir: Path | None) -> ServerCertificate:
    """Create a certificate for this process. `ssl` reads keys only from files, so the key is written encrypted."""
    password = secrets.token_hex().encode()
    with tempfile.NamedTemporaryFile(dir=scratch_dir, buffering=0) as file:
        file.write(self_signed_pem(serialization.BestAvailableEncryption(password)))
        return load_certificate(Path(file.name), password)


def self_signed_pem(encryption: serialization.KeySerializationEncryption) -> bytes:
    """Generate a self-signed certificate that does not expire, and return it with its private key in PEM format."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=Tiering lake service")
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.not_valid_before(datetime(2000, 1, 1, tzinfo=UTC)).not_valid_after(datetime.max)
    certificate = builder.serial_number(x509.random_serial_number()).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    return certificate.public_bytes(pem) + key.private_bytes(pem, serialization.PrivateFormat.PKCS8, encryption)
