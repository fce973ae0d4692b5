"""List the jobs that the policy file schedules. A job has the name of its Prefect deployment, such as `sweep/all`."""

from __future__ import annotations

from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path

from tiering.policy.deployments import BACKUP_KEY, Deployment, check_schedules, derive_deployments
from tiering.policy.parser import parse_policies
from tiering.policy.usage import MONGODB, REDIS
from tiering.settings import Settings, read_policies


def list_jobs(settings: Settings) -> list[Deployment]:
    """List the jobs that have a schedule, and whose servers are configured.

    Raises:
        PolicyError: The policy file is unreadable or invalid.
    """
    file = settings.policies
    values = {MONGODB: settings.hot_mongo_url, REDIS: settings.redis_url, BACKUP_KEY: settings.backup_key}
    deployments = _derive(read_policies(file), str(file), bool(settings.platform_url))
    return [job for job in deployments if job.schedules and not job.obstacle and all(map(values.get, job.needs))]


def require_valid_policy(file: Path) -> str:
    """Return the text of a policy file that can be deployed.

    Raises:
        PolicyError: The file is unreadable or invalid.
    """
    text = read_policies(file)
    _check(text, str(file))
    return text


@lru_cache(maxsize=4)
def _derive(text: str, file: str, has_platform: bool) -> tuple[Deployment, ...]:
    return derive_deployments(text, file, parse_policies(text, file), has_platform=has_platform)


@lru_cache(maxsize=4)
def _check(text: str, file: str) -> None:
    for _, error, is_mistake in check_schedules(text, file, _derive(text, file, False)):
        if is_mistake:
            raise error


def find_start_of_jobs(settings: Settings, recorded_since: datetime | None) -> datetime:
    """Return since when a job that has never run has been waiting. The last edit of the policy may have added it."""
    saved_at = datetime.fromtimestamp(settings.policies.stat().st_mtime, UTC)
    return max(saved_at, recorded_since or saved_at)
