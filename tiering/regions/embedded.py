"""Start Tiering's embedded servers for one region or for several regions.

The outcome of the last failover determines which servers start as primaries and which start as replicas.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from pydantic import SecretStr

from tiering import errors
from tiering.embedded import (
    REGION,
    REGIONS,
    REPLICA_ONLY,
    SERVICES,
    WITNESS_BUCKET,
    RegionStack,
    Report,
    Stack,
    WitnessStack,
    find_given_services,
    find_unused_services,
    require_restored,
)
from tiering.model.regions import RegionPolicy
from tiering.policy.regions import parse_regions
from tiering.regions.config import read_region_policy
from tiering.regions.lease import RegionLease, Tenure
from tiering.regions.stores.witness import PlainRecords
from tiering.settings import load_settings, read_policies
from tiering.stores.objects.s3 import S3Objects
from tiering.upgrade.stack.first_backup import back_up_migrated


def _ignore_report(service: str, message: str) -> None:
    """Discard a progress message."""


def start_stack(directory: Path, env: Path, region_count: int, report: Report) -> Stack:
    """Start the embedded servers that the policy needs, and write their URLs to the file `env`.

    A server is not started if the user has configured an external one in its place.
    """
    require_restored(directory)
    unused = find_unused_services(directory, env=env)
    external = find_given_services(directory, env) - unused
    stack = Stack(directory, [name for name in SERVICES if name not in external], report, unused=unused)
    if region_count > 1:
        _start_regions(stack, env, external, report)
    else:
        require_primary(stack, env, report)
        stack.up()
        stack.write_env(env)
    back_up_migrated(stack, env, report)
    return stack


def resume_servers(stack: Stack, servers: list[str], env: Path, report: Report) -> bool:
    """Start servers that are down. Return whether one has a new port, which is then written to `env`."""
    require_primary(stack, env, report)
    old_ports = [stack.port(name) for name in servers]
    given = find_given_services(stack.directory, env)  # while the URLs still have the stack's ports
    stack.resume(servers)
    if old_ports == [stack.port(name) for name in servers]:
        return False
    stack.write_env(env, given=given)
    return True


def _start_regions(stack: Stack, env: Path, external: Collection[str], report: Report) -> None:
    if external:
        cause = (
            f"{', '.join(sorted(external))} is not embedded: you run this server yourself, so you must also run its "
            "replicas"
        )
        raise errors.SettingsError("start", "a second region", cause, "See docs/optional/regions.md.")
    stack.write_env(env)  # the settings are needed to find the policy file
    start_embedded_regions(stack, read_region_policy(load_settings(env).policies), env, report)


def start_embedded_regions(stack: Stack, policy: RegionPolicy, env: Path, report: Report = _ignore_report) -> None:
    """Start the embedded servers of the primary region, the first backup region and the witness.

    Their addresses are written to `.env` and `.env.<region>`. The witness is a bucket that records which region is the
    primary. That region starts as the primary, and the other as its replica. The data of a replaced primary may contain
    writes that were never replicated, so it is moved aside first.
    """
    tenure = _current_tenure(stack, policy, report)
    backup = RegionStack(stack, policy.backups[0], report)
    if tenure is None or tenure.region == policy.primary:
        for service in REPLICA_ONLY:
            stack.stop(service)
        stack.up()
        stack.set_replicas(0)  # local replicas would keep following this server after a failover
        if tenure:
            backup.set_old_data_aside(tenure.epoch)
    else:
        backup.become_primary()
        backup.up()
        stack = RegionStack(backup, policy.primary, report, stack.directory)
        stack.set_old_data_aside(tenure.epoch)
        stack.up()

    stack.write_env(env)
    backup.up()
    backup.write_env(env.with_name(f"{env.name}.{backup.name}"), {"TIERING_REGION": backup.name})
    witness = WitnessStack(stack, policy.witness, report)
    witness.up()
    if policy.witness != backup.name:
        variables = {"TIERING_REGION": witness.name, "TIERING_WITNESS_BUCKET": WITNESS_BUCKET}
        witness.write_env(env.with_name(f"{env.name}.{witness.name}"), variables)


def require_primary(stack: Stack, env: Path, report: Report = _ignore_report) -> None:
    """Check that no other region has taken over, before the embedded servers are started as the primary.

    Raises:
        HeldError: Another region has become the primary.
    """
    if not stack.regions() or not env.exists():
        return
    file = load_settings(env).policies
    policy = parse_regions(read_policies(file), str(file))
    if policy is None or (tenure := _current_tenure(stack, policy, report)) is None or tenure.region == policy.primary:
        return
    cause = f"{tenure.region} has replaced this region as the primary (epoch {tenure.epoch})"
    hint = "Start this region as a replica with `tiering stack up --regions 2`, then run `tiering failback`."
    raise errors.HeldError("start", policy.primary, cause, hint)


def _current_tenure(stack: Stack, policy: RegionPolicy, report: Report) -> Tenure | None:
    """Start only the embedded witness server, and read from it which region is the primary.

    Return None if there is no witness, or if no region has taken the lease yet.
    """
    if not (stack.directory / REGIONS / policy.witness / "stack.json").exists():
        return None
    witness = WitnessStack(stack, policy.witness, report)
    witness.up()
    key, secret = witness.s3.credentials
    bucket = S3Objects(witness.s3.url, WITNESS_BUCKET, SecretStr(key), SecretStr(secret), REGION)
    return RegionLease(PlainRecords(bucket), {}).current_tenure()
