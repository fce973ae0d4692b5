"""Datasets with a `parent`."""

import random

import pytest

from tests.support.seeds import choose_seed
from tiering.errors import PolicyError
from tiering.policy.parser import parse_policies

ROOT = "t0: {class: shop, table: a.t0, time_column: at, key: [id], unit: 1mo, subject: who}"


def parse(*entries):
    return parse_policies(
        "\n  ".join(["shop: {warm_to_cold: 1y, retention: 9y}\ndatasets:", *entries]), "policies.yaml"
    )


def test_any_tree_in_any_order_is_read_parents_first():
    dice = random.Random(choose_seed())
    for _ in range(20):
        parents = {f"t{n}": f"t{dice.randrange(n)}" for n in range(1, 7)}
        entries = [ROOT, *(f"{name}: {{parent: {of}, table: a.{name}, key: [id]}}" for name, of in parents.items())]
        policies = parse(*dice.sample(entries, len(entries)))
        root, *children = policies.datasets
        order = [dataset.name for dataset in root.family]
        assert {child.name: child.parent.name for child in children} == parents
        assert all(order.index(of) < order.index(name) for name, of in parents.items())
        assert {(child.key, child.subject, child.policy) for child in children} == {
            (("id", "t0_at"), "t0_who", root.policy)
        }
        assert policies.version == parse(*entries).version


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("parent: t9, table: a.b, key: [id]", "t9"),
        ("parent: [t0], table: a.b, key: [id]", "parent"),
        ("parent: b, table: a.b, key: [id]", "cycle"),
        ("parent: t0, key: [id]", "needs parent, table and key"),
        ("parent: t0, table: a.b, key: [id], unit: 1d", "by the rules of t0"),
        ("parent: t0, table: a.t0, key: [id]", "already used"),
        ("parent: t0, table: a.b, key: [id], acknowledge: audit", "list of names"),
        ("class: shop, hot: mongodb, time_column: at, key: [_id], unit: 1d, replica_lag_seconds: -1", "replica_lag"),
    ],
)
def test_a_bad_entry_is_refused(body, message):
    with pytest.raises(PolicyError, match=message):
        parse(ROOT, f"b: {{{body}}}")
