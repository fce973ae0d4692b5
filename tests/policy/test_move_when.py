"""What the parser accepts as `move_when`."""

import json
import re
from random import Random

import pytest
import yaml

from tests.support.seeds import choose_seed
from tiering.errors import PolicyError
from tiering.policy.parser import parse_policies

TABLE = {"class": "shop", "table": "public.orders", "time_column": "at", "key": ["id"], "unit": "1mo"}
COLLECTION = {"class": "shop", "collection": "orders", "time_column": "at", "key": ["_id"], "unit": "1mo"}
CHILD = {"parent": "orders", "table": "public.items", "key": ["id"]}


def parse(entry, condition, **others):
    datasets = {"orders": entry | {"move_when": condition}} | others
    document = {"shop": {"warm_to_cold": "1y", "retention": "10y"}, "datasets": datasets}
    return parse_policies(yaml.safe_dump(document, sort_keys=False), "policies.yaml")


@pytest.mark.parametrize(
    "condition",
    [
        "status = 'closed'",
        "status IN ('a;b', '--', '/*', ')', 'it''s', 'select $1') AND \"table\" LIKE '%{}'",
        r"number ~ '^\d+$' OR selected OR table_id IS NULL",
        "closed_at < now() - interval '30 days'",
    ],
)
def test_a_condition_is_kept_as_written_and_children_have_none(condition):
    orders, items = parse(TABLE, f" {condition}\n", items=CHILD).datasets
    assert (orders.move_when, items.move_when) == (condition, "")


@pytest.mark.parametrize(
    ("condition", "cause"),
    [
        ("true; DROP TABLE orders", "semicolon"),
        ("true -- and", "comment"),
        ("true /* and", "comment"),
        ("true) OR (true", "parentheses"),
        ("(true", "parentheses"),
        ("status = 'closed", "not closed"),
        (r"status = E'\') OR (true --'", "backslash"),
        ("status = $$'$$) OR ($$'$$ = ''", "dollar"),
        ("id IN (SELECT id FROM done)", "subquery"),
        ("id IN (table done)", "subquery"),
        ("", "must be an SQL condition"),
        (None, "must be an SQL condition"),
        (False, "must be an SQL condition"),
        ({"status": "closed"}, "must be an SQL condition"),
    ],
)
def test_text_that_is_not_one_condition_on_the_row_is_refused(condition, cause):
    with pytest.raises(PolicyError, match=f"move_when.*{cause}"):
        parse(TABLE, condition)


def stays_in_parentheses(text):
    """Read the text character by character, as the server does."""
    quote = ""
    depth = 0
    for position, character in enumerate(text):
        if quote:
            quote = "" if character == quote else quote
        elif character in "'\"":
            quote = character
        else:
            depth += {"(": 1, ")": -1}.get(character, 0)
            if depth < 0 or character == ";" or text.startswith(("--", "/*"), position):
                return False
    return not (quote or depth)


def test_exactly_the_texts_that_stay_in_their_parentheses_are_accepted():
    random = Random(choose_seed())
    for _ in range(300):
        text = "a" + "".join(random.choices("''\"\"()();-/* a", k=random.randint(1, 7)))
        try:
            is_accepted = bool(parse(TABLE, text))
        except PolicyError:
            is_accepted = False
        assert is_accepted == stays_in_parentheses(text), text


def test_a_filter_is_a_mapping_of_any_depth_or_its_json():
    query = {"$or": [{"status": {"$in": ["closed"]}}, {"$and": [{"b": {"y": 1, "x": 2}}]}]}
    texts = {parse(COLLECTION, value).datasets[0].move_when for value in (query, json.dumps(query, indent=1))}
    assert texts == {json.dumps(query)}
    since = yaml.safe_load("{at: {$lt: 2025-01-01T08:00:00+08:00}}")
    assert '{"$date": "2025-01-01T00:00:00.000+00:00"}' in parse(COLLECTION, since).datasets[0].move_when


@pytest.mark.parametrize(
    ("query", "cause"),
    [
        ("status = 'closed'", "mapping"),
        ({}, "at least one condition"),
        ([{"a": 1}], "mapping"),
        ({"$or": [{"$where": "this.done"}]}, "$where"),
        ({"$expr": {"$lt": [{"$rand": {}}, 0.5]}}, "$rand"),
        ({"$text": {"$search": "done"}}, "$text"),
    ],
)
def test_an_unusable_filter_is_refused(query, cause):
    with pytest.raises(PolicyError, match=re.escape(cause)):
        parse(COLLECTION, query)


def test_settings_that_cannot_keep_single_rows_are_refused():
    partitioned = {"class": "shop", "time_column": "at", "key": ["at"], "unit": "1mo"}
    with pytest.raises(PolicyError, match="one whole partition"):
        parse(partitioned, "done")
    with pytest.raises(PolicyError, match="only to tables and collections"):
        parse(partitioned | {"hot": "s3", "warm": "s3", "prefix": "files/"}, "done")
    with pytest.raises(PolicyError, match="cannot be combined with `tenant_retention`"):
        parse(TABLE | {"tenant_retention": {"column": "plan", "keep": {"free": "2y"}}}, "done")
    with pytest.raises(PolicyError, match="not allowed in a child"):
        parse(TABLE, "done", items=CHILD | {"move_when": "done"})
    with pytest.raises(PolicyError, match="child rows need a key"):
        parse(TABLE, "done", items={"parent": "orders", "table": "public.items", "append_only": True})


def test_the_condition_is_part_of_the_policys_version():
    assert parse(TABLE, "done").version != parse(TABLE, "NOT done").version
