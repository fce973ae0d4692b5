"""The server's side of SCRAM-SHA-256 (RFC 5802 and 7677), with channel binding over TLS (RFC 5929)."""

from __future__ import annotations

import hashlib
import hmac
import re
from base64 import b64decode, b64encode

from tiering.lake_service.plan.wire import Refusal, SqlState, malformed

MECHANISM = "SCRAM-SHA-256"
BOUND_MECHANISM = "SCRAM-SHA-256-PLUS"
ITERATIONS = 4096
_BOUND_HEADER = "p=tls-server-end-point,,"
_FIRST = re.compile(rf"(n,,|y,,|{_BOUND_HEADER})(n=[^,]*,r=([!-+\--~]+))")
_FINAL = re.compile(r"(c=[^,]*,r=[^,]*),p=([A-Za-z0-9+/]{43}=)")


class ScramExchange:
    """The server's state for one SCRAM login, created from the client's first message.

    Raises Refusal if that message is malformed or attempts a downgrade.

    Args:
        mechanism: the SCRAM mechanism that the client chose.
        client_first: the client's first message.
        certificate_hash: the hash of the server's certificate, or empty without TLS.
        entropy: 32 random bytes, for the salt and the nonce.
    """

    def __init__(self, mechanism: str, client_first: str, certificate_hash: bytes, entropy: bytes) -> None:
        if not (match := _FIRST.fullmatch(client_first)):
            raise malformed("SCRAM message")
        header, bare_first, client_nonce = match.groups()
        # "y" says that the client saw no offer of binding. If there was one, somebody has removed it.
        with_binding = (BOUND_MECHANISM, _BOUND_HEADER) if certificate_hash else (MECHANISM, "y,,")
        if (mechanism, header) not in ((MECHANISM, "n,,"), with_binding):
            raise Refusal(
                SqlState.INVALID_AUTHORIZATION,
                "the client chose a SCRAM mechanism or channel binding that was not offered",
            )
        binding = header.encode() + (certificate_hash if header == _BOUND_HEADER else b"")
        self._salt = entropy[:16]
        nonce = client_nonce + entropy[16:].hex()
        self.challenge = f"r={nonce},s={b64encode(self._salt).decode()},i={ITERATIONS}"
        self._expected_final = f"c={b64encode(binding).decode()},r={nonce}"
        self._transcript = f"{bare_first},{self.challenge},{self._expected_final}".encode()

    def verify(self, client_final: str, password: str) -> str | None:
        """Return the server's last message if the client has proved that it knows an ASCII password, else None."""
        match = _FINAL.fullmatch(client_final)
        if not match or match[1] != self._expected_final:
            return None
        salted = hashlib.pbkdf2_hmac("sha256", password.encode(), self._salt, ITERATIONS)
        client_key, server_key = (hmac.digest(salted, name, "sha256") for name in (b"Client Key", b"Server Key"))
        signature = hmac.digest(hashlib.sha256(client_key).digest(), self._transcript, "sha256")
        proof = bytes(left ^ right for left, right in zip(client_key, signature, strict=True))
        if not hmac.compare_digest(proof, b64decode(match[2])):
            return None
        return "v=" + b64encode(hmac.digest(server_key, self._transcript, "sha256")).decode()
