"""Find the deployments on the Prefect server that differ from the policy file.

The policy is compared with what the last deploy recorded in each deployment, not with the current values. An edit in
Prefect's UI, which a deploy would keep, is therefore no difference. This module does not import Prefect.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path

from deployments import merge
from deployments.derive import derive
from deployments.edits import full_name, key_of
from tiering.config.prefect_api import Entry, read_mark
from tiering.context import load_policies
from tiering.errors import TieringError
from tiering.model.watched import Sample, Series
from tiering.monitor.plan import DoctorRemark, DoctorVerdict
from tiering.policy.parameters import accepted_values
from tiering.settings import configured_policies, load_prefect_server

NAMED_MAX = 3
POLLS = 20
REMEDY = "Run `tiering deploy`. In containers, apply the policy as described in docs/optional/containers.md."


def check_deployments() -> Iterator[DoctorRemark]:
    """Report the differences for `tiering doctor`."""
    with suppress(TieringError):  # the checks of Prefect and of the policy report it
        for text in list_differences():
            yield DoctorRemark("prefect", "deployments", DoctorVerdict.LIMIT, text, REMEDY)


def collect_differences() -> Sample:
    """Count the kinds of difference for the alert DeploymentsOutdated."""
    series = Series("deployment_differences")
    texts = list_differences()
    return Sample({series: float(len(texts))}, details={series: "; ".join(texts)})


CHECKS = (("the deployments", collect_differences, POLLS),)
"""What the monitor, `tiering health` and `tiering doctor` check in this package."""


def list_differences() -> list[str]:
    """Describe each kind of difference between the policy and the deployments, with the deployments that have it."""
    names_by_difference: dict[str, list[str]] = {}
    for name, difference in _compare_with_server():
        names_by_difference.setdefault(difference, []).append(name)
    texts = []
    for difference, names in names_by_difference.items():
        text = ", ".join(sorted(names)[:NAMED_MAX])
        if len(names) > NAMED_MAX:
            text += f" and {len(names) - NAMED_MAX} more"
        texts.append(f"{text}: {difference}")
    return texts


def _compare_with_server() -> Iterator[tuple[str, str]]:
    server = load_prefect_server()
    if server is None:
        return
    with closing(server):
        server.check()  # it has a short timeout
        deployed = {key_of(deployment): deployment for deployment in server.read_own_deployments()}
    if deployed:  # another check reports a server without deployments
        entries = derive(Path.cwd(), deployed=deployed).document["deployments"]
        choices = accepted_values(load_policies(configured_policies()))
        yield from find_differences({key_of(entry): entry for entry in entries}, deployed, choices)


def find_differences(
    defined: Mapping[str, Entry], deployed: Mapping[str, Entry], choices: Mapping[str, Sequence[str]]
) -> Iterator[tuple[str, str]]:
    """Yield the name of each deployment that a deploy would create, remove or change, and how it differs.

    Args:
        defined: The entries that the policy and prefect.yaml define, by key.
        deployed: Tiering's deployments on the server, by key.
        choices: The datasets and data classes of the policy, by the name of their flow parameter.
    """
    # Only a deploy evaluates a template in a name, so such an entry cannot be matched.
    templates = {key for key in defined if "{{" in key}
    for key in defined.keys() - deployed.keys() - templates:
        yield full_name(key), "in the policy, but not deployed"
    if not templates:
        for key in deployed.keys() - defined.keys():
            yield full_name(key), "deployed, but no longer in the policy"
    for key in defined.keys() & deployed.keys():
        if _has_other_definition(defined[key], read_mark(deployed[key]) or {}):
            yield full_name(key), "deployed with other schedules or parameters than the policy has"
        if _has_other_choices(deployed[key], choices):
            yield full_name(key), "deployed with other datasets or data classes than the policy has"


def _has_other_definition(entry: Entry, mark: Entry) -> bool:
    if merge.APPLIED not in mark:  # `prefect deploy` leaves no mark
        return False
    applied = mark[merge.APPLIED]
    schedules = entry.get("schedules") or list(filter(None, [entry.get("schedule")]))
    # A schedule in prefect.yaml may have no slug, so they are compared without.
    numbered = [schedule | {"slug": str(number)} for number, schedule in enumerate(schedules)]
    record = merge.record_definition(entry | {"schedules": numbered})
    return (
        len(schedules) != len(mark["schedules"])
        or any(schedule not in applied["schedules"].values() for schedule in record["schedules"].values())
        or any(applied["parameters"].get(name) != value for name, value in record["parameters"].items())
    )


def _has_other_choices(deployment: Entry, choices: Mapping[str, Sequence[str]]) -> bool:
    """Return whether the form that `forms.describe_form` built accepts other values than `choices`."""
    fields = (deployment["parameter_openapi_schema"] or {}).get("properties", {})
    for name, values in choices.items():
        accepted = set()
        for alternative in fields.get(name, {}).get("anyOf", ()):
            if alternative.get("title") == "Choose":
                accepted |= set(map(re.escape, alternative["enum"]))
            elif alternative.get("title") == "Other":
                accepted |= set(alternative["pattern"].removeprefix("^(").removesuffix(")$").split("|"))
        if accepted and accepted != set(map(re.escape, values)):
            return True
    return False
