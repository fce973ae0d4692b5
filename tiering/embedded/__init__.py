"""The embedded stack: real servers, all their state in one directory, no root and no Docker needed."""

from tiering.embedded.stack import SERVICES, Stack, find_given_services

__all__ = ["SERVICES", "Stack", "find_given_services"]
