"""Parse child datasets: tables with a `parent` key, whose rows are moved together with their parent row."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from tiering.model import Dataset
from tiering.policy.reader import PolicyKey

CHILD_KEYS = ("parent", "table", "key", "append_only", "fingerprint", "suite", "sort", "acknowledge")
"""The keys that a child dataset may have in the policy file. It inherits its other settings from its parent."""


def read_datasets(
    bodies: Mapping[Any, Any], read_dataset: Callable[[Any, Any], Dataset], at: PolicyKey
) -> tuple[Dataset, ...]:
    """Parse each entry of the `datasets` section with `read_dataset`, and link parents and children.

    In the result, each child dataset comes after its parent, which is the order in which they are moved.
    """
    parents = {
        name: (at / name / "parent").read_choice(body["parent"], list(map(str, bodies)), "dataset")
        for name, body in bodies.items()
        if isinstance(body, dict) and "parent" in body
    }

    def with_children(name: Any, body: Any, parent: Dataset | None) -> Dataset:
        dataset = replace(read_dataset(name, body), parent=parent)
        children = [
            with_children(
                child, _with_inherited_keys(bodies[child], dataset, bodies[dataset.root.name], at / child), dataset
            )
            for child in parents
            if parents[child] == name
        ]
        return replace(dataset, children=tuple(children))

    roots = [with_children(name, body, None) for name, body in bodies.items() if name not in parents]
    datasets = tuple(member for root in roots for member in root.family)
    for name in sorted(parents.keys() - {dataset.name for dataset in datasets}, key=str):
        raise (at / name / "parent").error(
            "the `parent` keys of the datasets form a cycle",
            "Give the topmost table a `time_column` instead of a `parent`.",
        )
    return datasets


def _with_inherited_keys(
    body: Mapping[str, Any], parent: Dataset, root_body: Mapping[str, Any], at: PolicyKey
) -> dict[str, Any]:
    """Return a child dataset's settings, completed with those that it inherits from its topmost parent
    (`root_body`).
    """
    root = parent.root
    if not parent.table:
        raise (at / "parent").error(
            f"the parent {parent.name} is not an ordinary table, because its dataset has no `table` key",
            "Add `table:` with the name of the table to the parent's dataset.",
        )
    for name in (name for name in body if name not in CHILD_KEYS):
        raise (at / name).error(
            f"this key is not allowed in a child dataset, because a child moves by the rules of {root.name}",
            f"Remove the key. A child dataset accepts only {', '.join(CHILD_KEYS)}.",
        )
    if body.get("append_only") and root.move_when and not root.append_only:
        raise (at / "append_only").error(
            f"{root.name} has `move_when`, so its child rows need a key, by which they return if their parent row is "
            "inserted again",
            f"Write a `key` instead of `append_only`, or write `move_when: true` for {root.name}.",
        )
    required_keys = ("table",) if body.get("append_only") else ("table", "key")
    for name in (name for name in required_keys if not body.get(name)):
        raise (at / name).error(
            "this required key is missing",
            "A child dataset needs parent, table and key. If the table has no key, write `append_only: true`.",
        )
    own_keys = (*CHILD_KEYS, "schema", "tenant_retention", "move_when", "cascade")
    inherited_keys = {key: value for key, value in root_body.items() if key not in own_keys}
    inherited_keys["time_column"] = root.name_in_children(root.time_column)
    inherited_keys["subject"] = root.subject and root.name_in_children(root.subject)
    return inherited_keys | dict(body)
