"""Further regions of the embedded stack: started as the witness has it, and written down where the settings look."""

from __future__ import annotations

from pathlib import Path

from pydantic import SecretStr

from tiering import errors
from tiering.embedded import Stack
from tiering.embedded.regions import RegionStack, WitnessStack
from tiering.embedded.regions.stack import FOLLOWING, WITNESS_BUCKET
from tiering.embedded.s3 import REGION
from tiering.embedded.stack import REGIONS, Report
from tiering.model.regions import RegionPolicy
from tiering.policy.regions import parse_regions
from tiering.regions.lease import RegionLease, Tenure
from tiering.regions.stores.witness import PlainRecords
from tiering.settings import load_settings, read_policies
from tiering.stores.objects.s3 import S3Objects


def _say_nothing(service: str, news: str) -> None:
    """Report to nobody."""


def start_embedded_regions(home: Stack, policy: RegionPolicy, env: Path, report: Report = _say_nothing) -> None:
    """Start a stack, the first backup region and the witness, and write where each is: `.env` and `.env.<region>`.

    The region that the witness names takes writes, and the other one follows it. What a region had as the primary, and
    nobody else ever got, is put aside before it follows.
    """
    tenure = ask_witness(home, policy, report)
    backup = open_embedded_region(home, policy.backups[0], report)
    if tenure is None or tenure.region == policy.primary:
        for service in FOLLOWING:
            home.stop(service)
        home.up()
        home.set_replicas(0)  # they would go on following it when the other region has taken over
        if tenure:
            backup.put_aside(tenure.epoch)
    else:
        backup.lead()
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


def open_embedded_region(home: Stack, name: str, report: Report = _say_nothing) -> RegionStack:
    """Open the stack of a region that keeps copies of another one's stores."""
    return RegionStack(home, name, report)


def demand_lead(home: Stack, env: Path, report: Report = _say_nothing) -> None:
    """Refuse to let a stack take writes that another region has replaced meanwhile.

    Raises:
        HeldError: one has.
    """
    if not home.regions() or not env.exists():
        return
    file = load_settings(env).policies
    policy = parse_regions(read_policies(file), str(file))
    if policy is None or (tenure := ask_witness(home, policy, report)) is None or tenure.region == policy.primary:
        return
    cause = f"{tenure.region} has replaced it (epoch {tenure.epoch})"
    hint = "`tiering stack up --regions 2` starts it as a copy; then `tiering failback`."
    raise errors.HeldError("start", policy.primary, cause, hint)


def ask_witness(home: Stack, policy: RegionPolicy, report: Report = _say_nothing) -> Tenure | None:
    """Ask which region takes writes, starting the witness alone; None: there is no witness yet, or nobody ever did."""
    if not (home.directory / REGIONS / policy.witness / "stack.json").exists():
        return None
    witness = WitnessStack(home, policy.witness, report)
    witness.up()
    key, secret = witness.s3.credentials
    bucket = S3Objects(witness.s3.url, WITNESS_BUCKET, SecretStr(key), SecretStr(secret), REGION)
    return RegionLease(PlainRecords(bucket), {}).look()
