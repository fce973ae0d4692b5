"""Retry a rejected login briefly, in case the password is being rotated."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from pydantic import SecretStr

from tiering.model.secret import LiveSecret

PAUSES = (0.05, 0.1, 0.2)
"""Seconds between attempts. The new password is written to its file just before the server accepts it."""


def log_in[Result](secret: SecretStr, attempt: Callable[[], Result], is_refusal: Callable[[Exception], bool]) -> Result:
    """Call `attempt`, which reads the secret. Retry a rejected login if the secret can be rotated."""
    for pause in PAUSES if isinstance(secret, LiveSecret) else ():
        try:
            return attempt()
        except Exception as exc:
            if not is_refusal(exc):
                raise
        time.sleep(pause)
    return attempt()


async def log_in_async[Result](
    secret: SecretStr, attempt: Callable[[], Awaitable[Result]], is_refusal: Callable[[Exception], bool]
) -> Result:
    """The asynchronous version of `log_in`."""
    for pause in PAUSES if isinstance(secret, LiveSecret) else ():
        try:
            return await attempt()
        except Exception as exc:
            if not is_refusal(exc):
                raise
        await asyncio.sleep(pause)
    return await attempt()
