"""What to do when a server refuses a login: try again for a moment, as the password may just be being changed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from pydantic import SecretStr

from tiering.model.secret import LiveSecret

PAUSES = (0.05, 0.1, 0.2)
"""Between the attempts, in seconds. The file with the new password is written a moment before the server takes it."""

Result = TypeVar("Result")


def log_in(secret: SecretStr, attempt: Callable[[], Result], is_refusal: Callable[[Exception], bool]) -> Result:
    """Make an attempt that reads the secret; one that was refused again, where the secret can change."""
    for pause in PAUSES if isinstance(secret, LiveSecret) else ():
        try:
            return attempt()
        except Exception as exc:
            if not is_refusal(exc):
                raise
        time.sleep(pause)
    return attempt()


async def log_in_async(
    secret: SecretStr, attempt: Callable[[], Awaitable[Result]], is_refusal: Callable[[Exception], bool]
) -> Result:
    """As `log_in`, in an event loop."""
    for pause in PAUSES if isinstance(secret, LiveSecret) else ():
        try:
            return await attempt()
        except Exception as exc:
            if not is_refusal(exc):
                raise
        await asyncio.sleep(pause)
    return await attempt()
