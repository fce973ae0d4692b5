"""Decide which parameter values Prefect's run form offers, and fill in parameters left empty. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from tiering.model import Dataset, Policies, StorageClass
from tiering.policy.kinds import rules_of

_IDENTITY = ("data_class", "store", "kind")
"""The parameters that are fixed for a deployment, because every other usable value has its own deployment."""


def accepted_values(policies: Policies) -> dict[str, list[str]]:
    """Return the valid values of the parameters `data_class` and `dataset`, which depend on the policy."""
    return {
        "data_class": [policy.name for policy in policies.classes],
        "dataset": [dataset.name for dataset in policies.datasets if dataset.is_tiered],
    }


def offered_values(flow: str, parameters: Mapping[str, object], policies: Policies) -> dict[str, list[str]]:
    """Return the choices that Prefect's run form offers for `dataset` and similar parameters of one deployment.

    Only values that fit the flow and the deployment's other parameters are offered.
    """
    datasets = [dataset for dataset in policies.datasets if dataset.is_tiered and _applies_to(flow, dataset)]
    if data_class := parameters.get("data_class"):
        datasets = [dataset for dataset in datasets if dataset.policy.name == data_class]
    offered = {
        "data_class": [dataset.policy.name for dataset in datasets],
        "dataset": [dataset.name for dataset in datasets],
    }
    return offered | {name: [str(parameters[name])] for name in _IDENTITY if parameters.get(name)}


def _applies_to(flow: str, dataset: Dataset) -> bool:
    match flow:
        case "hot-to-warm" | "compress" | "warm-to-cold":
            return flow.replace("-", "_") in rules_of(dataset).flows
        case "compact" | "rehydrate" | "scrub":
            return "warm_to_cold" in rules_of(dataset).flows
        case "archive":
            return bool(dataset.storage)
        case "rehydrate-objects":
            return StorageClass.DEEP_ARCHIVE in dict(dataset.storage)
        case _:
            return True


def is_empty(value: object) -> bool:
    """Return whether a value is what a form stores for a field that was left empty."""
    return value is None or value == ""


def complete_parameters(
    parameters: Mapping[str, object], sources: Sequence[Mapping[str, object]], names: Collection[str]
) -> dict[str, object]:
    """Fill each empty or missing flow parameter in `names` from the first of `sources` that has a value for it.

    A null for which no source has a value is left out, so that the flow's default applies. If the parameters name a
    dataset, `data_class` is not filled in, because the dataset may belong to another class.
    """
    result = {name: value for name, value in parameters.items() if value is not None or name not in names}
    for name in names:
        if name == "data_class" and name not in result and not is_empty(parameters.get("dataset")):
            continue
        defaults = [source[name] for source in sources if not is_empty(source.get(name))]
        if defaults and is_empty(parameters.get(name)):
            result[name] = defaults[0]
    return result
