"""The parameters of a deployment's runs: which values an empty one inherits. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence


def is_empty(value: object) -> bool:
    """Return whether a value is what a form stores for a field that was left empty."""
    return value is None or value == ""


def complete_parameters(
    parameters: Mapping[str, object], sources: Sequence[Mapping[str, object]], names: Collection[str]
) -> dict[str, object]:
    """Fill each empty or missing parameter from the first source that has a value for it.

    A null for which no source has a value is left out, so that the flow's default applies. A run that names a dataset
    inherits no data class: it is already narrower than one, and the dataset may belong to another.
    """
    result = {name: value for name, value in parameters.items() if value is not None or name not in names}
    for name in names:
        if name == "data_class" and name not in result and not is_empty(parameters.get("dataset")):
            continue
        defaults = [source[name] for source in sources if not is_empty(source.get(name))]
        if defaults and is_empty(parameters.get(name)):
            result[name] = defaults[0]
    return result
