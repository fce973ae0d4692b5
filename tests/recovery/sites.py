"""Installations that have only what a test uses, and a drill of one recovery point."""

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import Installation
from tiering.recovery import api
from tiering.recovery.plan.report import document_of

CLASSES = """
market_data: {hot_to_warm: 7d, warm_to_cold: 2y, compression: 7d, retention: 10y}
news_data: {hot_to_warm: 1d, warm_to_cold: 6mo, retention: 5y}
audit_logs: {hot_to_warm: 1d, warm_to_cold: 1y, retention: 7y}
sweep: {undo_window: 1d, grace: 1d}
"""
DATASETS = {
    "market_bars": "class: market_data, time_column: ts, key: [symbol, market, timeframe, ts, source], late: replace",
    "news": "class: news_data, hot: mongodb, warm: mongodb, time_column: publish_time, key: [publish_time, _id], "
    "fields: {symbol: text, title: text}, late: accept",
    "audit_log": "class: audit_logs, time_column: ts, key: [ts, event_id], lock: true, storage: {GLACIER_IR: 1y}",
}


def write_policy(site, dataset, classes=CLASSES):
    """Use a policy with one of the shipped datasets."""
    text = f"{classes}datasets:\n  {dataset}: {{{DATASETS[dataset]}, unit: 1d}}\n"
    (site.directory / "deployments" / "policies.yaml").write_text(text)


def install_only(dataset, settings, directory):
    site = Installation.configured(settings if dataset == "news" else without_mongo(settings), directory)
    write_policy(site, dataset)
    site.ok("install")
    return site


def drill_latest(site, incident):
    """Drill tier 1 at its latest recovery point, and return the report. `tiering drill` restores three points."""
    with site.entered():
        return document_of(api.run_configured_drill(1, incident, 1, None, None, is_quick=True))
