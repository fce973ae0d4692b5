"""`regions:`: a valid section is parsed, and an invalid one is rejected with its key."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tiering.errors import PolicyError
from tiering.model.regions import Decide
from tiering.policy.parser import parse_policies
from tiering.policy.regions import parse_regions

OWNER = """
market_data: 7d/2y/7d/10y
regions:
  primary: us-east-1
  backups: [us-west-2, eu-west-1]
  witness: eu-west-1
  lag: 30s
  failover: 5min
  decide: person
"""


def test_valid_section_is_parsed() -> None:
    policy = parse_regions(OWNER, "p.yaml")
    assert policy is not None
    assert policy.names == ("us-east-1", "us-west-2", "eu-west-1")
    assert (policy.lag, policy.failover) == (timedelta(seconds=30), timedelta(minutes=5))
    assert policy.decide is Decide.PERSON


def test_regions_do_not_affect_policy_equality() -> None:
    without = OWNER.partition("regions:")[0]
    assert parse_regions(without, "p.yaml") is None
    assert parse_policies(OWNER, "p.yaml") == parse_policies(without, "p.yaml")


@pytest.mark.parametrize(
    ("old", "new", "place"),
    [
        ("primary: us-east-1", "primary: ../etc", "regions.primary"),
        ("primary: us-east-1", "primary: 7", "regions.primary"),
        ("[us-west-2, eu-west-1]", "[]", "regions.backups"),
        ("[us-west-2, eu-west-1]", "[us-east-1]", "regions.backups"),
        ("[us-west-2, eu-west-1]", "[us-west-2, us-west-2]", "regions.backups"),
        ("witness: eu-west-1", "witness: us-east-1", "regions.witness"),
        ("lag: 30s", "lag: 0s", "regions.lag"),
        ("lag: 30s", "lag: 30m", "regions.lag"),
        ("decide: person", "decide: coin", "regions.decide"),
        ("decide: person", "decides: person", "regions.decides"),
    ],
)
def test_invalid_value_is_rejected_with_its_key(old: str, new: str, place: str) -> None:
    assert old in OWNER
    with pytest.raises(PolicyError) as refused:
        parse_policies(OWNER.replace(old, new), "p.yaml")
    assert refused.value.subject == f"p.yaml: {place}"
