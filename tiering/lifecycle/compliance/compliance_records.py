"""Keep copies of the records of legal holds and erasures in the metadata database, in S3 and with the backups.

Each record is a small immutable object named `compliance/<kind>/<hash of its content>`, and is stored in every region.
The copy with the backups is encrypted. Its name ends with the encryption key's ID, so that it is written again when the
key changes. If a location is unavailable, the operation continues with a warning, and the next `synchronize_records`
copies the record.
"""

from __future__ import annotations

import hashlib
import io
import logging
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, get_args

from pydantic import TypeAdapter

from tiering import errors
from tiering.lifecycle.plan.compliance import (
    COMPLIANCE_PREFIX,
    ErasedObjects,
    ErasureCertificate,
    ErasureRequest,
    HoldChange,
    successors_of,
)
from tiering.stores.keyring import Keyring
from tiering.stores.ledger import compliance
from tiering.stores.limits import fetch_bytes
from tiering.stores.opening import Stores
from tiering.stores.owner.plan import LAKE, VAULT, RefusalKind
from tiering.stores.ports import ObjectStore

log = logging.getLogger(__name__)

TIMEOUT_SECONDS = 10
"""How long a request to another region or the backup location may take. It is not retried."""

RECORD_BYTES_MAX = 64 << 20
PARALLEL_REQUESTS = 8
_KEY = re.compile(rf"{COMPLIANCE_PREFIX}([a-z]+/[0-9a-f]{{32}})(\.[0-9a-f]+)?")
_INSTALLATION = re.compile(rb'{"installation_id":"([0-9a-f-]+)"')

Record = HoldChange | ErasureRequest | ErasureCertificate | ErasedObjects
_ADAPTERS: dict[str, TypeAdapter[Any]] = {
    record_type.KIND: TypeAdapter(record_type) for record_type in get_args(Record)
}


@dataclass
class _RecordLocation:
    """A bucket or directory that holds records of legal holds and erasures.

    After a failure, `problem` is set and further writes are skipped.
    """

    name: str
    objects: ObjectStore
    keys: Keyring | None = None
    store: str = ""
    """The name used to check which database owns this bucket. Empty for a bucket in another region."""
    listed: dict[str, list[str]] = field(default_factory=dict)
    problem: str = ""

    def scan(self, kind: str) -> None:
        for stat in self.objects.list(COMPLIANCE_PREFIX + (f"{kind}/" if kind else "")):
            if match := _KEY.fullmatch(stat.key):
                self.listed.setdefault(match[1], []).append(stat.key)

    def key_of(self, name: str) -> str:
        return COMPLIANCE_PREFIX + name + (f".{self.keys.newest_key()[0].hex()}" if self.keys else "")

    def lacks_record(self, name: str) -> bool:
        return not self.problem and self.key_of(name) not in self.listed.get(name, ())

    def get(self, name: str, key: str) -> bytes:
        body = fetch_bytes(self.objects, key, RECORD_BYTES_MAX)
        body = self.keys.decrypt(body, name) if self.keys else body
        if _record_name(name.partition("/")[0], body) != name:
            raise errors.CorruptCopy(
                "read",
                key,
                "this record of a legal hold or an erasure is damaged: its content does not match the checksum in "
                "its name",
            )
        return body

    def put(self, bodies: Mapping[str, bytes]) -> None:
        for name in filter(self.lacks_record, bodies):
            body = self.keys.encrypt(bodies[name], name) if self.keys else bodies[name]
            # The name is a hash of the content, so an existing object is the same record.
            with suppress(errors.AlreadyExists):
                self.objects.put_new(self.key_of(name), io.BytesIO(body), len(body), hashlib.sha256(body).hexdigest())


def add_compliance_records(stores: Stores, records: Sequence[Record], *, requires_lake: bool = False) -> list[str]:
    """Write records of legal holds or erasures to S3 and the backup location, and then to the metadata database.

    Return a warning for each location that could not be written.

    Raises:
        BadArgument: A record contains text that cannot be stored.
        StoreUnavailable: `requires_lake` is set, and the cold tier's bucket cannot be written.
    """
    bodies = dict(_encode_record(record, stores.ownership.installation_id()) for record in records)
    if not bodies:
        return []
    locations, problems = _open_locations(stores)
    if requires_lake:
        # Outside `_run_on_locations`, so that a failure is raised before any other location has the records.
        locations[0].put(bodies)
    _run_on_locations(locations[1:] if requires_lake else locations, lambda location: location.put(bodies))
    compliance.put_records(stores.warm, bodies)
    return _report_problems(locations, problems)


def synchronize_records(stores: Stores, kind: str = "", *, required_for: str = "") -> list[str]:
    """Copy the records of legal holds and erasures to every location that lacks them, and return a warning per failure.

    If `kind` is given, only records of that kind are copied.

    Raises:
        StoreUnavailable: The operation `required_for` needs all records, but the cold tier's bucket cannot be listed,
            or a record that the metadata database lacks is unreadable everywhere.
    """
    locations, problems = _open_locations(stores)
    _run_on_locations(locations, lambda location: location.scan(kind))

    # The ledger first collects the union of all locations, and then serves as the source for those that lack a record.
    known_names = compliance.record_names(stores.warm, kind)
    unread_records: list[str] = []
    new_bodies = _fetch_own_records(stores, locations, known_names, unread_records)
    compliance.put_records(stores.warm, new_bodies)
    if required_for and (locations[0].problem or unread_records):
        detail = locations[0].problem or unread_records[0].removesuffix(".")
        hint = (
            f"Nothing was deleted. Make the objects under {COMPLIANCE_PREFIX}{kind}/ readable, and try again. See "
            "docs/reference/erasure.md#legal-hold."
        )
        raise errors.StoreUnavailable(
            required_for, "refused", f"Tiering's records of {kind} cannot be read. {detail}", hint
        )
    problems += unread_records
    missing_names = []
    for name in known_names | new_bodies.keys():
        if any(location.lacks_record(name) for location in locations):
            missing_names.append(name)
    if missing_names:
        bodies = compliance.record_bodies(stores.warm, kind, missing_names)
        _run_on_locations(locations, lambda location: location.put(bodies))
    return _report_problems(locations, problems)


def read_compliance_records[AnyRecord: (HoldChange, ErasureRequest, ErasureCertificate, ErasedObjects)](
    stores: Stores, form: type[AnyRecord], *, is_synchronized: bool = False
) -> list[AnyRecord]:
    """Read all legal hold or erasure records of the type `form`, from every reachable location.

    Pass `is_synchronized` after calling `synchronize_records`, to read only the metadata database.
    """
    bodies = compliance.record_bodies(stores.warm, form.KIND)
    if not is_synchronized:
        locations, problems = _open_locations(stores)
        _run_on_locations(locations, lambda location: location.scan(form.KIND))
        bodies |= _fetch_own_records(stores, locations, bodies.keys(), problems)
        _report_problems(locations, problems)
    return _decode_records(form, bodies)


def read_backed_up[AnyRecord: (HoldChange, ErasureRequest, ErasureCertificate, ErasedObjects)](
    objects: ObjectStore, keys: Keyring, record_type: type[AnyRecord]
) -> list[AnyRecord]:
    """Read legal hold or erasure records from the backup location only. Raise an error if it cannot be listed."""
    location = _RecordLocation("the backup location", objects, keys)
    location.scan(record_type.KIND)
    return _decode_records(record_type, _fetch_records([location], (), []))


class BucketRecords:
    """Reads from S3, without a database, which Parquet files were deleted by erasures. Each record is fetched only
    once.
    """

    def __init__(self, buckets: Sequence[ObjectStore]) -> None:
        self._buckets = buckets
        self._names: set[str] = set()
        self._records: list[ErasedObjects] = []

    def erased_objects(self) -> dict[str, str | None]:
        """Map the S3 key of each file that an erasure deleted to the key of its replacement, as `ErasedObjects` records
        it.

        Raise an error if a bucket cannot be listed.
        """
        locations = [_RecordLocation("a lake bucket", bucket) for bucket in self._buckets]
        problems = list[str]()
        for location in locations:
            location.scan(ErasedObjects.KIND)
        bodies = _fetch_records(locations, self._names, problems)
        _report_problems(locations, problems)
        self._names |= bodies.keys()
        self._records += _decode_records(ErasedObjects, bodies)
        return successors_of(self._records)


def _open_locations(stores: Stores) -> tuple[list[_RecordLocation], list[str]]:
    """Return the places that store legal hold and erasure records, and a warning for each misconfigured place.

    The local cold-tier bucket comes first.
    """
    locations = [_RecordLocation("the lake bucket", stores.objects, store=LAKE)]
    problems = []
    try:
        for region, bucket in stores.open_regions().items():
            locations.append(_RecordLocation(f"region {region}", bucket.with_timeout(TIMEOUT_SECONDS)))
    except errors.SettingsError as exc:
        problems.append(f"The compliance records in other regions are not up to date: {exc}")
    try:
        if backups := stores.open_backups(TIMEOUT_SECONDS):
            locations.append(_RecordLocation("the backup location", *backups, store=VAULT))
    except errors.SettingsError as exc:
        problems.append(f"The compliance records in the backup location are not up to date: {exc}")
    return locations, problems


def _run_on_locations(locations: Sequence[_RecordLocation], action: Callable[[_RecordLocation], None]) -> None:
    def attempt(location: _RecordLocation) -> None:
        try:
            action(location)
        except errors.TieringError as exc:
            location.problem = exc.cause

    with ThreadPoolExecutor(PARALLEL_REQUESTS, "compliance") as pool:
        list(pool.map(attempt, locations))


def _fetch_own_records(
    stores: Stores, locations: Sequence[_RecordLocation], known_names: Collection[str], problems: list[str]
) -> dict[str, bytes]:
    """Download the legal hold and erasure records that are not in `known_names`, skipping those of other installations.

    A record without an installation ID belongs to the installation that owns its bucket.
    """
    installation_id = stores.ownership.installation_id()
    for location in locations:
        if location.store and any(name not in known_names for name in location.listed):
            survey = stores.ownership.survey([location.store])
            if survey.refusal and survey.refusal.kind is RefusalKind.STRANGER:
                location.listed = {}
                location.problem = survey.refusal.cause
    new_bodies = _fetch_records(locations, known_names, problems)
    return {name: body for name, body in new_bodies.items() if not _is_foreign_record(body, installation_id)}


def _is_foreign_record(body: bytes, installation_id: str) -> bool:
    match = _INSTALLATION.match(body)
    return bool(match and installation_id and match[1].decode() != installation_id)


def _fetch_records(
    locations: Sequence[_RecordLocation], known_names: Collection[str], problems: list[str]
) -> dict[str, bytes]:
    """Download the legal hold and erasure records that are not in `known_names`, each from its first intact copy."""

    def fetch_intact_copy(name: str) -> bytes | None:
        cause = ""
        for location in locations:
            for key in location.listed.get(name, ()):
                try:
                    return location.get(name, key)
                except errors.TieringError as exc:
                    cause = exc.cause
        problems.append(f"The compliance record {name} cannot be read, so it is not applied: {cause}.")
        return None

    names = sorted({name for location in locations for name in location.listed if name not in known_names})
    with ThreadPoolExecutor(PARALLEL_REQUESTS, "compliance") as pool:
        return {name: body for name, body in zip(names, pool.map(fetch_intact_copy, names), strict=True) if body}


def _report_problems(locations: Sequence[_RecordLocation], problems: list[str]) -> list[str]:
    problems += [
        f"The compliance records in {location.name} are not up to date: {location.problem}."
        for location in locations
        if location.problem
    ]
    for problem in problems:
        log.warning("%s", problem)
    return problems


def _record_name(kind: str, body: bytes) -> str:
    return f"{kind}/{hashlib.sha256(body).hexdigest()[:32]}"


def _encode_record(record: Record, installation_id: str) -> tuple[str, bytes]:
    """Serialize a legal hold or erasure record, and return its object name and its content.

    Text that PostgreSQL would reject is refused here, because a record cannot be removed once it is written.
    """
    hint = "Use UTF-8 text without NUL characters."
    if "\0" in getattr(record, "reason", ""):
        raise errors.BadArgument("record", "the reason", "the text contains a NUL character", hint)
    try:
        body = _ADAPTERS[record.KIND].dump_json(record)
    except ValueError as exc:
        raise errors.BadArgument("record", "the reason", "the text is not valid Unicode", hint) from exc
    if installation_id:
        # The ID goes first, where `_is_foreign_record` finds it without parsing the JSON.
        body = b'{"installation_id":"%s",%s' % (installation_id.encode(), body[1:])
    return _record_name(record.KIND, body), body


def _decode_records[AnyRecord: (HoldChange, ErasureRequest, ErasureCertificate, ErasedObjects)](
    record_type: type[AnyRecord], bodies: Mapping[str, bytes]
) -> list[AnyRecord]:
    records = []
    for name in sorted(bodies):
        try:
            records.append(_ADAPTERS[record_type.KIND].validate_json(bodies[name]))
        except ValueError:
            log.warning("The compliance record %s is malformed, so it is not applied.", name)
    return records
