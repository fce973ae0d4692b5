"""Whom a document is about, and the policy's section `adopted_collections`."""

from __future__ import annotations

import pytest
from bson import ObjectId, encode

from tiering.errors import PolicyError
from tiering.policy.adoption import CollectionRule, parse_rules
from tiering.policy.parser import parse_policies
from tiering.tradingagents.adoption.plan.bars import convert_fund_bar
from tiering.tradingagents.adoption.plan.layouts import SUBJECTS, build_layout, layout_of
from tiering.tradingagents.adoption.plan.records import convert_task
from tiering.tradingagents.adoption.plan.values import Unusable
from tiering.tradingagents.originals.plan import CollectionLayout, has_secret, locate_document, people_of

A, B, STRANGER = ("a" * 24, "b" * 24, "c" * 24)
LAYOUT = CollectionLayout(subjects=SUBJECTS, aliases={"admin": A, A: A, B: B})


@pytest.mark.parametrize(
    ("values", "subject", "people"),
    [
        ({"payload": {"user_id": A}}, A, {A}),
        ({"steps": [{"by": ObjectId(A), "task": STRANGER}]}, A, {A}),
        ({"by": STRANGER}, None, {STRANGER}),
        ({"thread": f"chat_{A}"}, A, {A}),
        ({"owner_user_id": "admin"}, A, {A}),
        ({"role": "admin", "username": "admin"}, None, set()),
        ({"hash": A + A}, None, set()),
        ({"from": A, "to": B}, None, set()),
        ({"from_user_id": A, "to_user_id": B}, None, set()),
        ({"user_id": B, "target_user_id": A}, B, {B}),
        ({"ownerId": B, "readers": [A]}, B, {B}),
        ({"_id": ObjectId(B), "friends": [A]}, B, {B}),
        ({"user_id": "system", "about": A}, "system", {"system"}),
        ({"updated_by": A}, None, set()),
        ({"updated_by": STRANGER}, None, set()),
        ({"created_by": B, "updated_by": A}, None, set()),
        ({"author_id": B, "shared_with": [A]}, None, set()),
        ({"author_id": B, "comments": [{"user_id": A}]}, None, set()),
        ({"owner_user_id": B, "shared_user_ids": [A]}, B, {B}),
    ],
)
def test_a_document_belongs_to_its_owner_or_else_to_the_only_user_in_it(values, subject, people):
    assert locate_document(LAYOUT, "1", values, encode(values)).subject == subject
    assert people_of(LAYOUT, values) == people


@pytest.mark.parametrize("collection", ["system_configs", "llm_providers", "prompt_templates", "smtp_settings"])
def test_a_setting_belongs_to_a_user_only_by_an_owner_field(collection):
    for layout in (layout_of(collection), build_layout(collection, "created_at", None, CollectionRule())):
        assert people_of(layout, {"created_by": A}) == set()
        assert people_of(layout, {"user_id": A}) == {A}


@pytest.mark.parametrize(
    ("values", "is_secret"),
    [
        ({"env": {"OPENAI_KEY": "k"}}, True),
        ({"params": [{"name": "api_key", "value": "k"}]}, True),
        ({"url": "mongodb://user:word@host"}, True),
        ({"url": "https://host:8080/@user", "cache_key": "k", "params": [{"name": "days", "value": 3}]}, False),
    ],
)
def test_a_secret_is_recognized(values, is_secret):
    assert has_secret(values) == is_secret


def test_a_converted_task_has_no_field_for_which_its_original_is_encrypted():
    secrets = dict.fromkeys(("webhook_url", "cookie", "access_key", "accessToken"), "hidden")
    document = {"_id": A, "created_at": "2026-10-01T09:00:00+08:00", "task_params": secrets}
    assert "hidden" not in str(convert_task(document).values)


def test_rules_keep_their_order():
    text = "adopted_collections: {mem0_*: {time: payload.at, encrypt: true}, '*': {subject: [a, b.c]}}"
    assert parse_rules(text, "policies.yaml") == [
        CollectionRule("mem0_*", "payload.at", encrypt=True),
        CollectionRule("*", subject=("a", "b.c")),
    ]


@pytest.mark.parametrize(
    "rule",
    [
        "[]",
        "{tim: at}",
        "{time: [a]}",
        "{time: null}",
        "{time: $a}",
        "{time_zone: China}",
        "{encrypt: 1}",
        "{subject: 1}",
    ],
)
def test_a_wrong_rule_is_refused(rule):
    with pytest.raises(PolicyError, match=r"adopted_collections\.deals"):
        parse_policies(f"adopted_collections: {{deals: {rule}}}", "policies.yaml")


def test_a_funds_volume_is_in_shares_or_the_bar_is_set_aside():
    bar = {"code": "510300", "trade_date": "2015-06-01", "data_source": "qmt", "low": 3.9, "high": 4.2, "close": 4.0}
    for fields in ({"volume": 50, "amount": 20_000}, {"volume": 5000, "amount": 20_000}, {"volume": 50}):
        assert convert_fund_bar(bar | fields).values["volume"] == 5000
    with pytest.raises(Unusable):
        convert_fund_bar(bar | {"volume": 50, "amount": 20})


@pytest.mark.parametrize(
    ("parameters", "symbol"),
    [({"symbol": "00700", "market_type": "hk"}, "00700"), ({"stock_code": "AAPL", "market_type": "us"}, "AAPL"),
     ({"symbol": "000858", "market_type": "A股"}, "000858"), ({"position_id": "p1"}, None)],
)  # fmt: skip
def test_a_tasks_symbol_is_in_its_parameters(parameters, symbol):
    document = {"_id": A, "created_at": "2026-10-01T09:00:00+08:00", "task_params": parameters}
    assert convert_task(document).values["symbol"] == symbol
