"""Decide how Tiering stores its copies of each TradingAgents-CN collection (the collection's layout).

The layout says whether the documents are treated as timestamped history or as current state, and whether the copies are
encrypted.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path

from tiering.policy.adoption import NO_TIME, SECTION, CollectionRule, parse_rules
from tiering.settings import read_policies
from tiering.stores.mongo.server.connection import split_namespace
from tiering.stores.opening import Stores
from tiering.tradingagents.adoption import state
from tiering.tradingagents.adoption.plan.layouts import LayoutRecord, build_layout, find_rule, is_known, layout_of
from tiering.tradingagents.adoption.plan.users import CONFIGURATIONS
from tiering.tradingagents.adoption.stores import ledger
from tiering.tradingagents.adoption.stores.mongo import PlatformServer
from tiering.tradingagents.originals.plan import CollectionLayout

log = logging.getLogger(__name__)


def decide_layouts(
    stores: Stores,
    platform: PlatformServer,
    namespaces: Collection[str],
    recorded: Mapping[str, LayoutRecord],
    *,
    is_quick: bool,
) -> dict[str, LayoutRecord]:
    """Decide for each collection which field is its timestamp and whether to encrypt its copies (its layout).

    The decision comes from the policy file, from the previously recorded layout, or from a sample of the documents.
    """
    rules = parse_rules(read_policies(Path(stores.policies.file)), stores.policies.file)
    counts = {f"{stats.database}.{stats.name}": stats.documents for stats in platform.collections()}
    records = {}
    used_rules = set()
    for namespace in namespaces:
        name = split_namespace(namespace)[1]
        if is_known(name):
            records[namespace] = LayoutRecord(layout_of(name))
            continue
        stated_rule = find_rule(rules, namespace)
        used_rules.add(stated_rule)
        rule = stated_rule or CollectionRule()
        record = recorded.get(namespace) or LayoutRecord(layout_of(name))
        count = counts.get(namespace, 0)
        if count and record.needs_sample(rule, count, is_quick=is_quick):
            record = _sample_layout(platform, namespace, rule, count)
        if count and rule.time not in ("", NO_TIME, record.layout.time):
            text = "%s: `time: %s` under `%s` is ignored, because most documents have no time in that field."
            log.warning(text, namespace, rule.time, SECTION)
        is_new_subject = namespace not in recorded or recorded[namespace].layout.subjects != rule.subject
        for field in rule.subject if count and (is_new_subject or not is_quick) else ():
            if not platform.has_field(namespace, field):
                text = "%s: no recent document has the field %s, which is a `subject` under `%s`. Check its spelling."
                log.warning(text, namespace, field, SECTION)
        layout = build_layout(name, record.layout.time, record.layout.time_format, rule)
        records[namespace] = replace(record, layout=layout, origin="policy" if stated_rule else "inferred")
    for rule in rules:
        if rule not in used_rules:
            log.warning("`%s` under `%s` matches no collection whose layout can be changed.", rule.pattern, SECTION)
    return records


def read_layout_lookup(stores: Stores) -> Callable[[str], CollectionLayout]:
    """Return a function that looks up a collection's storage settings (its layout) by `database.collection`.

    Each layout includes a map from user names to user IDs, for the users whom Tiering has copied.
    """
    records = ledger.read_layouts(stores) if ledger.is_installed(stores) else {}
    aliases = state.user_ids(stores) if stores.policies.dataset(CONFIGURATIONS) else {}
    aliases = aliases | {user: user for user in aliases.values()}

    @cache
    def find_layout(namespace: str) -> CollectionLayout:
        record = records.get(namespace)
        return replace(record.layout if record else layout_of(split_namespace(namespace)[1]), aliases=aliases)

    return find_layout


def _sample_layout(platform: PlatformServer, namespace: str, rule: CollectionRule, count: int) -> LayoutRecord:
    layout = layout_of(split_namespace(namespace)[1])
    if rule.time != NO_TIME:
        found = platform.infer_time(namespace, rule.time) if rule.time else None
        if found := found or platform.infer_time(namespace):
            layout = replace(layout, time=found.name, time_format=found.format)
    return LayoutRecord(layout, stated_time=rule.time, sampled_count=count)
