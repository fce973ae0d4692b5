"""Build the JSON schema of the form in which the Prefect UI asks for a deployment's parameters."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from prefect.flows import Flow
from prefect.utilities.callables import parameter_schema
from prefect.utilities.schema_tools import validate

from tiering.config.prefect_api import Entry
from tiering.model import Policies
from tiering.policy.parameters import accepted_values, offered_values


def describe_form(flow: Flow[..., Any], parameters: Entry, policies: Policies | None) -> Entry:
    """Return the JSON schema for a deployment's parameter form. With `policies`, datasets and classes are offered as
    choices.

    If a user has set a value that breaks the schema, such as a dataset that no longer exists, the schema is not
    enforced. Prefect would otherwise refuse the deployment, and dropping the value would make its runs cover more data.
    The runs fail instead.
    """
    schema = parameter_schema(flow).model_dump(mode="json", exclude_unset=True)
    fields = schema.get("properties", {})
    if policies:
        accepted = accepted_values(policies)
        for name, values in offered_values(flow.name, parameters, policies).items():
            if name in fields:
                _offer_choices(fields[name], values, accepted.get(name) or _declared_values(schema, fields[name]))
        if at_field := fields.get("at"):
            # Prefect's form has its own field for the start time, with which this one is easily confused.
            at_field["title"] = f"at: {at_field['description'].partition('.')[0]}"
            at_field["position"] = len(fields)
    is_valid = not validate(parameters, schema, ignore_required=True)
    return {"parameter_openapi_schema": schema, "enforce_parameter_schema": is_valid}


def _declared_values(schema: Entry, field: Entry) -> list[str]:
    """Return the values of a parameter whose type is an enumeration or a literal."""
    if reference := field.get("$ref"):
        field = schema["definitions"][reference.rpartition("/")[2]]
    return list(field.get("enum", ()))


def _offer_choices(field: Entry, offered: Sequence[str], accepted: Sequence[str]) -> None:
    """Turn a parameter's form field into a list of the `offered` values.

    The other `accepted` values remain valid, because scripts may pass them.
    """
    alternatives: list[Entry] = []
    if choices := [value for value in accepted if value in offered]:
        alternatives.append({"type": "string", "title": "Choose", "enum": choices})
    if others := [re.escape(value) for value in accepted if value not in offered]:
        alternatives.append({"type": "string", "title": "Other", "pattern": f"^({'|'.join(others)})$"})
    if not alternatives:
        return
    if {"type": "null"} in field.get("anyOf", ()):
        alternatives.append({"type": "null"})
    for key in ("$ref", "enum", "type"):
        field.pop(key, None)
    field["anyOf"] = alternatives
