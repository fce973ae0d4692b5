"""Handle the start of a connection to the lake service: TLS negotiation, then a SCRAM login or a cancel request.

The lake service is the server through which PostgreSQL reads the Parquet files on S3.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass

from pydantic import SecretStr

from tiering.lake_service.channel import Channel
from tiering.lake_service.limits import SMALL_MESSAGE_BYTES
from tiering.lake_service.plan import scram, wire
from tiering.lake_service.plan.wire import Refusal, SqlState
from tiering.lake_service.tls import ServerCertificate

_OK = 0
_SASL = 10
_SASL_CONTINUE = 11
_SASL_FINAL = 12
_SERVER_PARAMETERS = {
    "server_version": "15.0",
    "client_encoding": "UTF8",
    "standard_conforming_strings": "on",
    "DateStyle": "ISO",
}


@dataclass(frozen=True, slots=True)
class Greeting:
    """The first message that a PostgreSQL client sends after TLS negotiation. `binding_hash` is empty without TLS."""

    body: bytes
    binding_hash: bytes

    @property
    def cancel_key(self) -> bytes | None:
        """The key of the session to cancel, if that is what the client wants."""
        return self.body[4:] if int.from_bytes(self.body[:4]) == wire.CANCEL_REQUEST else None


def receive_greeting(channel: Channel, certificate: ServerCertificate) -> Greeting:
    """Start TLS if the client asks for it, and read its first message. Raises Refusal."""
    body = _receive_body(channel)
    if body == wire.GSS_REQUEST.to_bytes(4):
        channel.flush(b"N")
        body = _receive_body(channel)
    if body != wire.TLS_REQUEST.to_bytes(4):
        return Greeting(body, b"")
    channel.flush(b"S")
    channel.start_tls(certificate.context)
    return Greeting(_receive_body(channel), certificate.binding_hash)


def authenticate(channel: Channel, greeting: Greeting, read_password: Callable[[], SecretStr | None]) -> None:
    """Authenticate a client with SCRAM. Raises Refusal if the login fails or the client's encoding is unsupported."""
    parameters = wire.read_startup(greeting.body)
    extensions = [name for name in parameters if name.startswith("_pq_.")]
    if extensions or int.from_bytes(greeting.body[:4]) != wire.PROTOCOL_VERSION:
        version = wire.PROTOCOL_VERSION.to_bytes(4)
        channel.write(wire.message(b"v", version + len(extensions).to_bytes(4) + wire.strings(*extensions)))
    mechanisms = [scram.BOUND_MECHANISM, scram.MECHANISM] if greeting.binding_hash else [scram.MECHANISM]
    first = wire.MessageReader(_challenge(channel, _SASL, wire.strings(*mechanisms, "")))
    exchange = scram.ScramExchange(first.string(), first.value() or "", greeting.binding_hash, secrets.token_bytes(32))
    client_final = wire.decode_text(_challenge(channel, _SASL_CONTINUE, exchange.challenge.encode()))
    password = read_password()
    if not password or not (server_final := exchange.verify(client_final, password.get_secret_value())):
        hint = (
            "Run the lake service with the same database and role that `tiering install` used. Give each "
            "installation of Tiering its own port."
        )
        raise Refusal(SqlState.INVALID_PASSWORD, "password authentication failed", hint)
    channel.write(_authentication(_SASL_FINAL, server_final.encode()))
    if parameters.get("client_encoding", "UTF8") not in ("UTF8", "SQL_ASCII"):
        raise Refusal(
            SqlState.NOT_SUPPORTED,
            "the database's encoding is not UTF8",
            "The lake service supports only UTF8 databases. To read cold rows, use `tiering query SQL`.",
        )


def welcome(channel: Channel, cancel_key: bytes) -> None:
    """Tell an authenticated client that its session is ready."""
    channel.write(_authentication(_OK))
    for name, value in _SERVER_PARAMETERS.items():
        channel.write(wire.message(b"S", wire.strings(name, value)))
    channel.flush(wire.message(b"K", cancel_key) + wire.message(b"Z", b"I"))


def _authentication(step: int, content: bytes = b"") -> bytes:
    return wire.message(b"R", step.to_bytes(4) + content)


def _challenge(channel: Channel, step: int, content: bytes) -> bytes:
    channel.flush(_authentication(step, content))
    if channel.receive(1) != b"p":
        raise wire.malformed("login")
    return _receive_body(channel)


def _receive_body(channel: Channel) -> bytes:
    return channel.receive(channel.receive_size(SMALL_MESSAGE_BYTES))
