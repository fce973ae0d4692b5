"""Choose free TCP ports on loopback for the embedded servers, and reserve each port until its server is listening.

A port is reserved (claimed) by binding a UDP socket to the same port number. This works as a lock: only one socket on
the machine can have that address, and the kernel releases it when the process exits. None of the embedded servers uses
UDP, and no data passes through the socket.
"""

from __future__ import annotations

import errno
import random
import socket

# Below the kernel's ephemeral range (32768…), so that no outgoing connection can take a port while its server is down.
PORTS = range(20000, 32000)
CLAIMS_MAX = 200
"""The maximum number of TCP ports that a process keeps reserved. Each reservation uses a file descriptor."""

_claims: dict[int, socket.socket] = {}


def choose_port(taken: set[int], preferred: int | None = None) -> int:
    """Choose and reserve a free TCP port: the preferred port if possible, or else a random port that is not in
    `taken`.
    """
    if preferred is not None and is_port_free(preferred) and _claim_port(preferred):
        return preferred
    while True:
        port = random.choice(PORTS)  # noqa: S311 - not a secret
        if port not in taken and is_port_free(port) and _claim_port(port):
            return port


def reclaim_port(port: int) -> bool:
    """Reserve a TCP port that was chosen earlier. Return False if another process uses it or has reserved it."""
    return is_port_free(port) and (port in _claims or _claim_port(port))


def is_port_free(port: int) -> bool:
    """Return whether a server could listen on the port now."""
    with socket.socket() as sock:
        # Servers set this too; without it, a port stays unavailable for a minute after its server has exited.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True


def is_port_open(port: int) -> bool:
    """Return whether a server accepts connections on the port."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _claim_port(port: int) -> bool:
    """Reserve a TCP port by binding the UDP port of the same number. Return False if it is already reserved."""
    claim = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        claim.bind(("127.0.0.1", port))
    except OSError as exc:
        claim.close()
        if exc.errno != errno.EADDRINUSE:
            raise
        return False
    _claims[port] = claim
    while len(_claims) > CLAIMS_MAX:
        _claims.pop(next(iter(_claims))).close()
    return True
