"""Verify an erasure by scanning every S3 object version, text column, document and Redis key for people's IDs.

An ID matches as a whole word in text, and as a whole value in a Parquet file's user ID column. Short IDs occur by
chance in raw bytes, so they are searched for only in decoded data. UUIDs and ObjectIds are also searched for in binary
form. Afterwards, witness.py runs an ordinary query for each person as a cross-check.

The tiers are read in the order in which rows move. During an erasure, Tiering records each block range, large
collection and Parquet file that had no match, so that a rerun can skip it.
"""

from __future__ import annotations

import hashlib
import logging
import tempfile
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial

from tiering import errors
from tiering.erasure.bookkeeping import NUMBERS_NOT_COVERED, has_common_number, is_chance_in_object
from tiering.erasure.documents import list_servers
from tiering.erasure.identities import resolve_people
from tiering.erasure.lake import list_missing_objects
from tiering.erasure.locator import RowLocator
from tiering.erasure.plan import (
    SCAN_MEGABYTES_PER_SECOND,
    UNTIL_QUERIED,
    UNTIL_REPEATED,
    DataSubject,
    OutstandingPlace,
    PersonRows,
    RunningErasure,
    soft_delete_limits,
)
from tiering.erasure.regions import other_regions
from tiering.erasure.saved_files import iter_saved_files
from tiering.erasure.search import list_unsearched
from tiering.erasure.stores import mongo as erasure_mongo
from tiering.erasure.stores import redis as erasure_redis
from tiering.erasure.stores import table_traces
from tiering.erasure.stores.derived import list_derived_copies
from tiering.erasure.stores.file_traces import find_traces
from tiering.erasure.stores.heaps import read_heap, visit_tables
from tiering.erasure.stores.postgres import find_statistics_remedy, statistics_mentions
from tiering.erasure.stores.table_traces import TracedTable
from tiering.erasure.tables import list_databases
from tiering.erasure.witness import query_people
from tiering.hooks.loader import load_platform
from tiering.lifecycle.schema import survey_subjects
from tiering.model import Dataset, Form
from tiering.model.document_location import DocumentLocation
from tiering.model.text import plural
from tiering.policy.trading_names import ORIGINALS
from tiering.stores.ledger import erasures as erasure_ledger
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.objects.inventory import is_kms_copy
from tiering.stores.opening import Stores
from tiering.stores.ports import Bucket, ObjectVersion
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.pieces import PIECE_BYTES
from tiering.stores.progress import Progress
from tiering.stores.scratch_space import require_scratch_space

log = logging.getLogger(__name__)

PARALLEL_READS = 4


@dataclass(frozen=True, slots=True)
class SubjectMention:
    """A location that mentions the person, and a description of the match."""

    place: str
    text: str


@dataclass(frozen=True, slots=True)
class ErasureProof:
    """The result of scanning all storage for a person's ID: how much was scanned, and where the ID was found.

    An erasure is complete only if `hits` and `unsearched` are both empty. `limits` describes what the scan could not
    check. `queried` names the datasets that were also checked with an ordinary query.
    """

    objects: int
    tables: int
    collections: int
    keys: int
    hits: tuple[SubjectMention, ...]
    is_subjects_only: bool = False
    limits: tuple[str, ...] = ()
    queried: tuple[str, ...] = ()
    unsearched: tuple[OutstandingPlace, ...] = ()

    @classmethod
    def from_search(cls, places: Iterable[PersonRows], limits: Iterable[str]) -> ErasureProof:
        """Build the verification result for an erasure that was repeated, from a search of only the user ID columns.

        A full scan is not used, because it would also find rows that the person added after the erasure.
        """
        hits = tuple(SubjectMention(item.place, plural(item.row_count, "row")) for item in places)
        return cls(0, 0, 0, 0, hits, True, tuple(limits))


def list_kept_copies(stores: Stores, locator: RowLocator) -> list[str]:
    """Describe, for the certificate, the copies that an erasure cannot change, such as materialized views."""
    limits = []
    for _, database in list_databases(stores):
        with database.transaction("list the views of", database.name, read_only=True) as connection:
            copies = list_derived_copies(connection, locator.survey.subjects.values())
        limits += [f"what the {copy.kind} {copy.name} has stored from the person's rows" for copy in copies]
    return limits + soft_delete_limits(stores.objects.endpoint.url, stores.objects.bucket)


def verify_erasure(stores: Stores, person: DataSubject) -> ErasureProof:
    """Scan all databases and buckets, including other regions' buckets, for a person's ID. Nothing is changed."""
    return verify_erasures(stores, [person])[person]


def verify_erasures(
    stores: Stores, people: Sequence[DataSubject], scan_rate: float = SCAN_MEGABYTES_PER_SECOND
) -> dict[DataSubject, ErasureProof]:
    """Scan all databases and buckets for the IDs of several distinct people, and return a result per person.

    A dataset that cannot be searched is listed in the result's `unsearched`, and does not raise an error.
    """
    return TraceSearch(stores, resolve_people(stores, survey_subjects(stores), people, scan_rate)).run()


class TraceSearch:
    """A scan of all databases and buckets for the IDs of given people, which verifies their erasure.

    If `erasures` is given, the scan records its progress and can resume. Otherwise it writes nothing.

    Attributes:
        subject_tables: The (person, table) pairs for which the scan found the ID in the table's user ID column.
        queried_datasets: The (person, dataset) pairs for which an ordinary query still returned rows.
    """

    def __init__(self, stores: Stores, locator: RowLocator, erasures: Collection[RunningErasure] = ()) -> None:
        self.subject_tables: set[tuple[DataSubject, str]] = set()
        self.queried_datasets: set[tuple[DataSubject, str]] = set()
        self._stores = stores
        self._survey = locator.survey
        self._unsearched = list_unsearched(locator.survey)
        self._finder = locator.finder
        self._clean_queries = locator.clean_queries
        self._pacer = locator.pacer
        self._hits: dict[DataSubject, list[SubjectMention]] = {person: [] for person in locator.people}
        self._limits = [f"{p.dataset}: {p.cause}" for p in locator.survey.problems if not p.effect.is_outstanding]
        if any(map(has_common_number, locator.people)):
            self._limits.append(NUMBERS_NOT_COVERED)
        self._limits += load_platform().erasure_limits(stores, {person.name for person in locator.people})
        self._limits += list_kept_copies(stores, locator)
        self._is_resumable = bool(erasures)

        # A piece is clean only for these erasures, so their identity is part of every piece's hash.
        requests = sorted((erasure.request.subject_hash, erasure.request.opened_at.timestamp()) for erasure in erasures)
        self._search_id = hashlib.sha256(repr(requests).encode()).hexdigest()
        self._clean_pieces = erasure_ledger.list_scanned_pieces(stores.warm) if erasures else set()

    def run(self, skipped_regions: Collection[str] = ()) -> dict[DataSubject, ErasureProof]:
        """Scan all databases and buckets, and return for each person what was scanned and where their ID was found."""
        table_count = sum(self._scan_database(database) for _, database in list_databases(self._stores))
        table_count += self._scan_saved_files()
        collection_count = 0
        for side, documents in list_servers(self._stores):
            for collection in documents.collections():
                collection_count += 1
                self._scan_collection(str(DocumentLocation(side, collection)), documents, collection)
        object_count = self._scan_buckets(skipped_regions)
        key_count, key_mentions = erasure_redis.scan_mentions(self._stores.heat, self._finder)
        for (person, kind), count in key_mentions.items():
            self._add_hit([person], f"redis {kind}", plural(count, "key"))
        self._search_copied_documents()
        counts = (object_count, table_count, collection_count, key_count)
        queried = self._query_datasets()
        proof = ErasureProof(*counts, (), False, tuple(self._limits), queried, tuple(self._unsearched))
        return {person: replace(proof, hits=tuple(hits)) for person, hits in self._hits.items()}

    def _search_copied_documents(self) -> None:
        """Search the documents copied from TradingAgents-CN, including encrypted ones that other scans cannot read."""
        by_name = {person.name: person for person in self._finder.people}
        counts, problem = load_platform().search_documents(self._stores, by_name, self._finder.find_names)
        for (name, namespace), count in sorted(counts.items()):
            # The place goes into the certificate, and a collection can be named after a user.
            place = "a collection" if any(text in namespace for text in by_name) else namespace
            self._add_hit([by_name[name]], f"{ORIGINALS} of {place}", f"{plural(count, 'document')} with the ID")
        if problem:
            self._unsearched.append(OutstandingPlace("dataset", ORIGINALS, problem, UNTIL_REPEATED))

    def _query_datasets(self) -> tuple[str, ...]:
        """Query each dataset for the people's rows, record any matches, and return the queried datasets' names."""
        names = {name for name, _ in self._clean_queries}
        people = self._finder.people
        for column in self._survey.columns:
            name = column.dataset.name
            if column.dataset.form is Form.DOCUMENTS and not self._stores.hot_documents.is_configured:
                continue  # the survey has reported it
            if (name, column.name) in self._clean_queries:
                continue
            try:
                rows = query_people(self._stores, column, people)
            except errors.TieringError as exc:
                # A server's message can quote a value, and the certificate must not.
                log.warning("The erasure could not be verified by a query of %s: %s", name, exc.cause)
                text = f"a query of it fails with {type(exc).__name__}"
                failure = OutstandingPlace("dataset", name, text, UNTIL_QUERIED)
                self._unsearched += list_missing_objects(self._stores, [column.dataset]) or [failure]
                continue
            names.add(name)
            if not rows.by_person and not rows.unsupported:
                self._clean_queries.add((name, column.name))
            for person, count in rows.by_person.items():
                self._add_hit([person], name, f"a query by {column.name} returns {plural(count, 'row')}")
                self.queried_datasets.add((person, name))
            for kind, count in rows.unsupported.items():
                text = f"{column.name} cannot be compared in {plural(count, 'document')}: its type is {kind}"
                self._add_hit(people, name, text)
        return tuple(sorted(names))

    def _add_hit(self, people: Iterable[DataSubject], place: str, text: str) -> None:
        for person in people:
            self._hits[person].append(SubjectMention(place, text))

    def _hash_piece(self, *identity: object) -> str:
        """Return the ID under which this search records a scanned block range, collection or object.

        The ID is hashed, because a key or a number in it could identify a person.
        """
        return hashlib.sha256(repr((self._search_id, identity)).encode()).hexdigest()

    def _record_clean(self, piece_hash: str) -> None:
        if self._is_resumable:
            erasure_ledger.put_scanned_piece(self._stores.warm, piece_hash)

    def _scan_database(self, database: Postgres) -> int:
        datasets = self._stores.policies.datasets
        list_tables = partial(
            table_traces.list_traced_tables,
            datasets=datasets,
            subject_columns=self._survey.subjects.values(),
            finder=self._finder,
        )
        with database.transaction("scan", database.name, read_only=True) as connection:
            total_bytes = sum(table.heap.size_bytes for table in list_tables(connection))
        progress = Progress("search for traces in", database.name, total_bytes, "piece")
        results = visit_tables(database, list_tables, partial(self._scan_table, database, progress))
        derived_counts: Counter[tuple[DataSubject, str, str]] = Counter()
        for table, counts in results:
            for (person, column), count in counts.items():
                if copy := table.derived_copy:
                    derived_counts[person, copy.name, f"{column} in this {copy.kind}: {copy.remedy}"] += count
                    continue
                self._add_hit([person], table.heap.name, f"{plural(count, 'value')} of column {column}")
                if column == table.subject:
                    self.subject_tables.add((person, table.heap.name))
        for (person, place, text), count in derived_counts.items():
            self._add_hit([person], place, f"{plural(count, 'value')} of column {text}")
        self._scan_catalog(database)
        return len(results)

    def _scan_saved_files(self) -> int:
        """Search the Parquet files that moves have saved in the database, and return their number."""
        file_count = 0
        for table, unit, file in iter_saved_files(self._stores):
            file_count += 1
            dataset = self._stores.policies.dataset(unit.dataset)
            for person, text in find_traces(file, self._survey.columns_of(dataset) if dataset else [], self._finder):
                self._add_hit([person], table, text)
        return file_count

    def _scan_catalog(self, database: Postgres) -> None:
        subjects = self._survey.subjects.values()
        with database.transaction("scan", database.name, read_only=True) as connection:
            for copy in list_derived_copies(connection, subjects):
                if not copy.is_readable:
                    text = (
                        f"this {copy.kind} cannot be scanned: grant Tiering's role SELECT on it, and USAGE on its "
                        "schema"
                    )
                    self._add_hit(self._finder.people, copy.name, text)
            mentions = statistics_mentions(connection, self._stores.policies.datasets, subjects, self._finder.people)
            for column, people in mentions.items():
                remedy = find_statistics_remedy(connection, column)
                self._add_hit(people, column, f"planner statistics: {remedy}" if remedy else "planner statistics")

    def _scan_table(
        self, database: Postgres, progress: Progress, table: TracedTable
    ) -> Counter[tuple[DataSubject, str]]:
        heap = table.heap
        ranges = heap.split()
        counts: Counter[tuple[DataSubject, str]] = Counter()
        for blocks in ranges:
            piece_hash = self._hash_piece(database.name, heap.file_id, table.columns, blocks.begin, blocks.end)
            if piece_hash not in self._clean_pieces:
                with read_heap(database, heap) as connection:
                    piece_counts = table_traces.count_mentions(connection, table, blocks, self._finder)
                counts += piece_counts

                # The open-ended last range receives most new rows, so a rerun must read it again.
                if not piece_counts and blocks.end is not None:
                    self._record_clean(piece_hash)
                self._pacer.wait(blocks.size_bytes)
            progress.advance(1, blocks.size_bytes)
        if len(ranges) > 1 and not heap.is_sealed:
            # An UPDATE can move a row from a block that is still to be read into one that has been.
            self._limits.append(f"rows of {heap.name} that were updated while it was read in {len(ranges):,} pieces")
        return counts

    def _scan_collection(self, place: str, documents: MongoDatabase, collection: str) -> None:
        piece_hash = self._hash_piece(place)
        if piece_hash in self._clean_pieces:
            return
        progress = Progress("search for traces in", place, noun="piece")
        counts: Counter[DataSubject] = Counter()
        size_bytes = 0
        for batch in erasure_mongo.read_raw_batches(documents, collection):
            counts.update(self._finder.find_people(batch))
            size_bytes += len(batch)
            progress.advance(1)
            self._pacer.wait(len(batch))
        for person, count in counts.items():
            self._add_hit([person], place, f"{plural(count, 'batch', 'batches')} of documents")
        if not counts and size_bytes > PIECE_BYTES:
            self._record_clean(piece_hash)

    def _scan_buckets(self, skipped_regions: Collection[str]) -> int:
        """Search every object version in the buckets of Parquet files, and return the number of versions scanned.

        In other regions, versions that are copies of an already scanned local object are skipped.
        """
        versions = list(self._stores.objects.versions())
        count = self._scan_objects("", self._stores.objects, versions)
        scanned_keys = {(version.key, version.size, version.etag) for version in versions}
        for region, bucket in other_regions(self._stores).items():
            if region in skipped_regions:
                continue
            try:
                if isinstance(bucket, errors.TieringError):
                    raise bucket
                self._limits += soft_delete_limits(bucket.endpoint.url, bucket.bucket)
                extra_versions = [v for v in bucket.versions() if (v.key, v.size, v.etag) not in scanned_keys]
                with ThreadPoolExecutor(PARALLEL_READS, "erase-proof") as pool:
                    copies = pool.map(partial(self._is_scanned_kms_copy, scanned_keys, bucket), extra_versions)
                extra_versions = [v for v, is_copy in zip(extra_versions, copies, strict=True) if not is_copy]
                count += self._scan_objects(f"{region}: ", bucket, extra_versions)
            except errors.TieringError as exc:
                self._add_hit(self._finder.people, f"region {region}", f"cannot be scanned: {exc.cause}")
        return count

    def _is_scanned_kms_copy(
        self, scanned_keys: Collection[tuple[str, int, str]], bucket: Bucket, version: ObjectVersion
    ) -> bool:
        try:
            original = self._stores.objects.stat(version.key)
            copy = bucket.stat(version.key)
        except errors.NotFound:
            return False
        # `stat` describes the current versions, which need not be the listed ones.
        is_scanned = (original.key, original.size, original.etag) in scanned_keys
        return is_scanned and copy.etag == version.etag and is_kms_copy(original, copy)

    def _scan_objects(self, label: str, bucket: Bucket, versions: Sequence[ObjectVersion]) -> int:
        for version in versions:
            self._add_hit(self._finder.find_people(version.key.encode()), f"{label}bucket", "the name of an object")
        bodies = [version for version in versions if not version.is_delete_marker]
        progress = Progress("search for traces in", bucket.location(""), sum(body.size for body in bodies), "object")
        archived_count = 0
        with ThreadPoolExecutor(PARALLEL_READS, "erase-proof") as pool:
            for version, traces in zip(bodies, pool.map(partial(self._scan_object, bucket), bodies), strict=True):
                progress.advance(1, version.size)
                if traces is None:
                    archived_count += 1
                for person, text in traces or ():
                    self._add_hit([person], label + self._describe_object(bucket, version), text)
        if archived_count:
            objects = plural(archived_count, "object")
            self._limits.append(f"{label}mentions in {objects} in deep archive, outside the datasets with a subject")
        return len(bodies) - archived_count

    def _describe_object(self, bucket: Bucket, version: ObjectVersion) -> str:
        # The description goes into the certificate, which must not contain the person's name.
        if self._finder.find_people(version.key.encode()):
            return "bucket"
        return bucket.location(version.key) + ("" if version.is_latest else f" version {version.version_id}")

    def _scan_object(self, bucket: Bucket, version: ObjectVersion) -> list[tuple[DataSubject, str]] | None:
        """Download one version of an S3 object, and return (person, description) for each match of a person's ID.

        Return None if the object is in deep archive and belongs to no dataset that has a user ID column.
        """
        piece_hash = self._hash_piece(bucket.bucket, version.key, version.version_id, version.etag)
        if piece_hash in self._clean_pieces:
            return []
        dataset = _dataset_of(self._stores, version.key)
        require_scratch_space(self._stores.scratch_dir, version.size, "scan", self._describe_object(bucket, version))
        with tempfile.TemporaryFile(dir=self._stores.scratch_dir) as file:
            try:
                bucket.fetch(version.key, file, version.version_id)
            except errors.NotFound:
                return []  # swept concurrently
            except errors.InDeepArchive:
                if dataset is None or not dataset.subject:
                    return None
                return [(person, "in deep archive, which cannot be scanned") for person in self._finder.people]
            except errors.CorruptCopy as exc:
                # The download is complete despite its wrong checksum, so the stored bytes can still be scanned.
                if _is_repaired(bucket, version):
                    return []
                log.warning("scanning a damaged object: %s", exc)
            file.flush()
            subjects = self._survey.columns_of(dataset) if dataset else []
            traces = list(find_traces(file, subjects, self._finder)) if file.tell() else []
        if not traces and version.key.endswith(".parquet"):
            self._record_clean(piece_hash)
        self._pacer.wait(version.size)
        return [(person, text) for person, text in traces if not is_chance_in_object(person, version.key)]


def _is_repaired(bucket: Bucket, damaged: ObjectVersion) -> bool:
    """Return whether a damaged version of a Parquet file on S3 has been replaced by a newer version.

    The key contains the file's hash, so the current version has the same rows and is scanned instead.
    """
    if damaged.is_latest or not damaged.key.endswith(".parquet"):
        return False
    return any(version.is_latest and not version.is_delete_marker for version in bucket.versions_of(damaged.key))


def _dataset_of(stores: Stores, key: str) -> Dataset | None:
    parts = key.split("/")
    return stores.policies.dataset(parts[1]) if len(parts) > 2 and parts[0] == "lake" else None
