"""Load the configuration of a multi-region setup.

The configuration consists of the `regions:` section of the policy file, and one file `.env.<region>` for each region.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from tiering.errors import PolicyError
from tiering.model import Policies
from tiering.model.regions import RegionPolicy
from tiering.policy.parser import parse_policies
from tiering.policy.regions import parse_regions
from tiering.regions.lease import TTL, RegionLease
from tiering.regions.stores.witness import PlainRecords
from tiering.settings import RegionSettings, Settings, load_region_settings, read_policies
from tiering.stores.objects.backups import open_backup_location
from tiering.stores.objects.client import TIMEOUT_SECONDS
from tiering.stores.objects.opening import open_region_bucket

SERVICE_TIMEOUT_SECONDS = 3
"""The timeout for a service's requests to read or renew the lease that decides which region is the primary.

The requests are not retried, because `tiering guard` has to block writes before the lease expires.
"""


@dataclass(frozen=True)
class RegionConfiguration:
    """The configuration of a service that runs in one of several regions.

    Attributes:
        own: The name of the region in which the service runs.
        places: The settings of each configured region, by region name.
    """

    settings: Settings
    policy: RegionPolicy
    policies: Policies
    own: str
    places: dict[str, RegionSettings]

    def lease(self) -> RegionLease | None:
        """Open the lease that decides which region is the primary, with a short timeout.

        Return None if the witness bucket, which stores the lease, is not configured.
        """
        return open_lease(self.policy, self.places, TTL, SERVICE_TIMEOUT_SECONDS)

    def require_witness(self) -> None:
        """Raise NotFound if the witness bucket, which records the primary region, does not exist.

        Some S3 servers would otherwise create the bucket on the first write.
        """
        witness = self.places[self.policy.witness]
        open_region_bucket(witness, witness.witness_bucket).require_bucket()


def read_regions(settings: Settings) -> RegionConfiguration | None:
    """Read the configuration of all regions; None if the policy has no `regions:`.

    Raises:
        PolicyError: the policy file is invalid, or does not list this region.
        SettingsError: the file of another region is malformed.
    """
    text = read_policies(settings.policies)
    file = str(settings.policies)
    policy = parse_regions(text, file)
    if policy is None:
        return None
    own_region = settings.region or policy.primary
    if own_region not in policy.names:
        hint = f"Set TIERING_REGION to one of {', '.join(policy.names)}."
        raise PolicyError(
            "read policies", f"{file}: regions", f"this machine's region {own_region} is not listed", hint
        )
    return RegionConfiguration(
        settings, policy, parse_policies(text, file), own_region, load_all_region_settings(settings, policy)
    )


def read_region_policy(file: Path) -> RegionPolicy:
    """Read the `regions:` section of a policy file.

    Raises:
        PolicyError: it is missing or invalid.
    """
    policy = parse_regions(read_policies(file), str(file))
    if policy is None:
        hint = "Add a `regions:` section to the policy file. See docs/optional/regions.md."
        raise PolicyError(
            "read policies",
            f"{file}: regions",
            "this command needs several regions, but there is only one region",
            hint,
        )
    return policy


def find_regions(settings: Settings) -> RegionPolicy | None:
    """Read the `regions:` section of the policy file, if at least two regions have settings.

    The witness, which only records which region is the primary, counts as a region. With fewer than two regions, return
    None.

    Raises:
        PolicyError: The `regions:` section is invalid.
    """
    policy = parse_regions(read_policies(settings.policies), str(settings.policies))
    return policy if policy and len(load_all_region_settings(settings, policy)) > 1 else None


def load_all_region_settings(settings: Settings, policy: RegionPolicy) -> dict[str, RegionSettings]:
    """Load the settings of every configured region, in the policy's order."""
    own_region = settings.region or policy.primary
    regions = {name: load_region_settings(settings, name, is_own=name == own_region) for name in policy.names}
    return {name: region for name, region in regions.items() if region is not None}


def open_lease(
    policy: RegionPolicy, regions: Mapping[str, RegionSettings], ttl: timedelta, timeout_seconds: int = TIMEOUT_SECONDS
) -> RegionLease | None:
    """Open the lease that decides which region is the primary; return None if its bucket is not configured."""
    witness = regions.get(policy.witness)
    if witness is None or not witness.s3_url:
        return None
    # Other regions cannot reach a backup directory, so its region keeps a bucket beside its lake for the lease.
    buckets = {
        name: PlainRecords(open_backup_location(region.model_copy(update={"backup_dir": None}), timeout_seconds))
        for name, region in regions.items()
        if region.hot_pg_url and region.s3_url
    }
    return RegionLease(PlainRecords(open_region_bucket(witness, witness.witness_bucket, timeout_seconds)), buckets, ttl)
