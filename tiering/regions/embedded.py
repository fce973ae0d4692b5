"""Start the embedded stack in several regions, with the roles that the witness has recorded."""

from __future__ import annotations

from pathlib import Path

from pydantic import SecretStr

from tiering import errors
from tiering.embedded import Stack
from tiering.embedded.regions import RegionStack, WitnessStack
from tiering.embedded.regions.stack import REPLICA_ONLY, WITNESS_BUCKET
from tiering.embedded.s3 import REGION
from tiering.embedded.stack import REGIONS, Report
from tiering.model.regions import RegionPolicy
from tiering.policy.regions import parse_regions
from tiering.regions.lease import RegionLease, Tenure
from tiering.regions.stores.witness import PlainRecords
from tiering.settings import load_settings, read_policies
from tiering.stores.objects.s3 import S3Objects


def _quiet(service: str, news: str) -> None:
    """Discard a progress message."""


def start_embedded_regions(home: Stack, policy: RegionPolicy, env: Path, report: Report = _quiet) -> None:
    """Start a stack, the first backup region and the witness; write their addresses to `.env` and `.env.<region>`.

    The region that holds the lease starts as the primary, and the other as its replica. The data of a replaced primary
    may have writes that were never replicated, so it is moved aside first.
    """
    tenure = _current_tenure(home, policy, report)
    backup = RegionStack(home, policy.backups[0], report)
    if tenure is None or tenure.region == policy.primary:
        for service in REPLICA_ONLY:
            home.stop(service)
        home.up()
        home.set_replicas(0)  # local replicas would keep following this server after a failover
        if tenure:
            backup.put_aside(tenure.epoch)
    else:
        backup.become_primary()
        backup.up()
        home = RegionStack(backup, policy.primary, report, home.directory)
        home.put_aside(tenure.epoch)
        home.up()
    home.write_env(env)
    backup.up()
    backup.write_env(env.with_name(f"{env.name}.{backup.name}"), {"TIERING_REGION": backup.name})
    witness = WitnessStack(home, policy.witness, report)
    witness.up()
    if policy.witness != backup.name:
        more = {"TIERING_REGION": witness.name, "TIERING_WITNESS_BUCKET": WITNESS_BUCKET}
        witness.write_env(env.with_name(f"{env.name}.{witness.name}"), more)


def require_primary(home: Stack, env: Path, report: Report = _quiet) -> None:
    """Check that no other region has replaced a stack, before it is started as the primary.

    Raises:
        HeldError: another region holds the lease.
    """
    if not home.regions() or not env.exists():
        return
    file = load_settings(env).policies
    policy = parse_regions(read_policies(file), str(file))
    if policy is None or (tenure := _current_tenure(home, policy, report)) is None or tenure.region == policy.primary:
        return
    cause = f"{tenure.region} has replaced it (epoch {tenure.epoch})"
    hint = "Start it as a replica with `tiering stack up --regions 2`, then run `tiering failback`."
    raise errors.HeldError("start", policy.primary, cause, hint)


def _current_tenure(home: Stack, policy: RegionPolicy, report: Report) -> Tenure | None:
    """Start only the witness and read the lease; None if there is no witness or lease yet."""
    if not (home.directory / REGIONS / policy.witness / "stack.json").exists():
        return None
    witness = WitnessStack(home, policy.witness, report)
    witness.up()
    key, secret = witness.s3.credentials
    bucket = S3Objects(witness.s3.url, WITNESS_BUCKET, SecretStr(key), SecretStr(secret), REGION)
    return RegionLease(PlainRecords(bucket), {}).current()
