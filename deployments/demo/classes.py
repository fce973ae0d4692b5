"""The steps of the full demo for news, user activity, the audit log and files, and for erasing one user's data."""

from __future__ import annotations

from collections import Counter
from datetime import datetime, timedelta
from typing import Any

from deployments.demo import terminal
from deployments.demo.expectations import AUDIT, CHARTS, NEWS, DemoExpectations
from deployments.demo.report import DemoFailed
from tiering.erasure import api as erasure
from tiering.erasure.plan import DataSubject, ErasureRefused
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.documents import hot_collection
from tiering.model import StorageClass, Tier, Unit
from tiering.model.text import plural
from tiering.query.api import query
from tiering.stores.bson.encode import encode_documents
from tiering.stores.opening import Stores


def insert_invalid_news(stores: Stores, unit: Unit) -> None:
    """Insert an article whose sentiment is out of range."""
    _insert_document(stores, unit, {"title": "评分错误", "sentiment_score": 7.5, "source": "demo"}, b"bad")


def insert_late_news(stores: Stores, unit: Unit) -> None:
    """Insert an article into the hot collection, dated on a day whose other articles have already been moved to S3."""
    article = {"title": "迟到的消息", "symbol": "S00000", "sentiment_score": 0.5, "source": "late"}
    _insert_document(stores, unit, article, b"late")


def _insert_document(stores: Stores, unit: Unit, document: dict[str, Any], name: bytes) -> None:
    location = hot_collection(stores, lifecycle.require_dataset(stores, unit.dataset))
    identity = name.ljust(12, b".")
    record = {"_id": identity, location.time_field.name: unit.begin + timedelta(hours=9)} | document
    if location.documents.insert_missing(location.collection, encode_documents([record])) != 1:
        raise DemoFailed(f"the document {name.decode()} already exists")


def query_cold_news(stores: Stores) -> str:
    """Run one SQL query over the documents that are now Parquet files in the lake."""
    cold = [record for record in stores.ledger.units(NEWS) if record.tier is Tier.COLD]
    begin = cold[0].unit.begin
    end = cold[-1].unit.end
    answer = query(
        stores,
        f"""SELECT count(*) AS n, count(DISTINCT symbol) AS symbols,
                   round(avg(sentiment_score) FILTER ((_exact ->> 'sentiment_score') IS NULL), 3) AS mean
            FROM {NEWS} WHERE publish_time >= '{begin:%Y-%m-%d}' AND publish_time < '{end:%Y-%m-%d}'""",
    )
    (row,) = answer.to_pylist()
    if row["n"] != sum(record.row_count for record in cold):
        raise DemoFailed(f"the query returned {row['n']} of {sum(record.row_count for record in cold)} cold articles")
    return f"{row['n']} articles from Parquet, about {row['symbols']} symbols, mean sentiment {row['mean']}"


def require_lock(stores: Stores) -> str:
    """Check that the audit log's Parquet files on S3 are protected by S3 Object Lock."""
    cold = [record for record in stores.ledger.units(AUDIT) if record.tier is Tier.COLD]
    until = [stores.objects.locked_until(stores.key(record.location)) for record in cold]
    if not until or None in until:
        raise DemoFailed(f"not all {len(cold)} objects of the audit log are under object lock")
    last = max(filter(None, until))
    return f"audit log: {plural(len(cold), 'object')} under object lock until {last:%Y-%m-%d}"


def require_storage_classes(stores: Stores, expected: Counter[StorageClass]) -> str:
    """Check that every chart image is in the S3 storage class that the policy prescribes for its age."""
    dataset = lifecycle.require_dataset(stores, CHARTS)
    by_ledger: Counter[StorageClass] = Counter()
    residences, _ = lifecycle.survey_dataset(stores, dataset)
    for residence in residences:
        by_ledger[residence.storage_class] += residence.row_count if residence.tier is not Tier.EXPIRED else 0
    in_store = Counter(StorageClass(stat.storage_class) for stat in stores.files.list(dataset.prefix))
    if not in_store == +by_ledger == expected:
        raise DemoFailed(
            f"charts are in {dict(in_store)}; by the ledger in {dict(by_ledger)}; by age in {dict(expected)}"
        )
    return ", ".join(f"{count} {name}" for name, count in sorted(in_store.items()))


def show_tiers(stores: Stores) -> None:
    """Print, for each data class, how many time ranges are in each tier and how many rows have left the hot tier."""
    lines = []
    for policy in stores.policies.classes:
        residences = [
            residence
            for d in stores.policies.of_class(policy.name)
            for residence in lifecycle.survey_dataset(stores, d)[0]
        ]
        units = Counter(residence.tier for residence in residences)
        rows = sum(residence.row_count for residence in residences if residence.tier in (Tier.WARM, Tier.COLD))
        lines.append((policy.name, *(units[tier] for tier in Tier), f"{rows:,}"))
    terminal.table(("units of", *Tier, "rows in warm and cold"), lines)


def erase_person(stores: Stores, expected: DemoExpectations, now: datetime) -> tuple[str, str]:
    """Erase one user: first expect a refusal because of an object lock, then erase everything that is not locked.

    Returns:
        A description of the refusal, and one of the certificate.
    """
    person = DataSubject(expected.person)
    reason = "demo: the user's request"
    try:
        erasure.erase_person(stores, person, reason, "demo", now)
    except ErasureRefused as exc:
        dates = [o.until for o in exc.obstacles if o.until]
        rows = sum(o.row_count for o in exc.obstacles)
        refusal = f"refused: object lock on {plural(rows, 'row')} of the audit log until {max(dates):%Y-%m-%d}"
    else:
        raise DemoFailed("the erasure was not refused despite an object lock")
    certificate = erasure.erase_person(stores, person, reason, "demo", now, except_locked=True)
    require_person_erased(stores, expected.person)
    datasets = {location["dataset"] for location in certificate["places"] if location["store"] != "results"}
    if datasets != expected.places:
        raise DemoFailed(
            f"the erased user was found in {', '.join(sorted(datasets))}, not in {sorted(expected.places)}"
        )
    name = certificate["object"].rpartition("/")[2]
    return refusal, f"certificate {name}, {plural(len(certificate['places']), 'location')}"


def require_person_erased(stores: Stores, person: str) -> None:
    """Check that the person is in no dataset any more, except for the locked rows of the audit log."""
    subjects = [d for d in stores.policies.datasets if d.is_tiered and d.subject and not d.lock]
    for dataset in subjects:
        answer = query(
            stores, f"SELECT count(*) AS n, count(_exact) FROM {dataset.name} WHERE {dataset.subject} = '{person}'"
        )
        if answer.to_pylist()[0]["n"]:
            raise DemoFailed(f"{dataset.name} still has rows of the erased user")
