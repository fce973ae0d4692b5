"""Ask the same of both stores that scale, where each of them may be somebody else's to scale."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from tiering import errors
from tiering.scaling.postgres import read_policy
from tiering.settings import Settings

Redis = TypeVar("Redis")
Replicas = TypeVar("Replicas")
NOT_OURS = (errors.SettingsError, errors.Unsupported)


def ask_both(
    settings: Settings, redis: Callable[[], Redis], postgres: Callable[[], Replicas], say: Callable[[str], None]
) -> tuple[Redis | None, Replicas | None]:
    """Return what each answers; None: it can't be scaled from here, which `say` is told if the policy file wants it.

    Raises:
        TieringError: Redis refuses, and the policy file does not name the replicas; or one of them failed.
    """
    _, is_named = read_policy(settings)
    try:
        of_redis = redis()
    except NOT_OURS as exc:
        if not is_named:
            raise
        say(str(exc))
        of_redis = None
    try:
        return of_redis, postgres()
    except NOT_OURS as exc:
        if of_redis is None:
            raise
        if is_named:
            say(str(exc))
    except errors.TieringError as exc:
        if is_named:
            raise
        say(str(exc))
    return of_redis, None
