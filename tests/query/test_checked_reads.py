"""No read uses a damaged byte of a lake file, whatever the file's size, and whoever sees the damage records it."""

import io
import random
from collections import Counter
from datetime import UTC, datetime

import psycopg2
import pyarrow.parquet as pq
import pytest

from tests.lake_service.slices import SlicedTable
from tests.support import damage
from tests.support.servers.http_proxy import http_proxy
from tests.support.setups.directory_lake import DirectoryInstallation
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation
from tiering import errors
from tiering.access import Budgets, open_sync_access
from tiering.context import open_current_stores
from tiering.query.api import query

pytestmark = pytest.mark.slow

STATEMENTS = (
    "SELECT count(*), sum(id), sum(amount), count(DISTINCT person), max(seen_at), sum(ascii(body)) FROM {}",
    "SELECT sum(amount) FROM {}",
    "SELECT id, amount, body FROM {} WHERE id = 135000",
)


class LargeFile:
    """A table with one lake file of over 4 MiB in two row groups, and the plain copy `plain`."""

    def __init__(self, settings, directory, lake):
        self.root = directory / "lake" if lake == "directory" else None
        if self.root:
            site = DirectoryInstallation(directory)
            site.configure(hot_pg_url=settings.hot_pg_url.get_secret_value(), lake=self.root)
        else:
            site = Installation.configured(without_mongo(settings), directory)
        self.site = site
        (directory / "deployments").mkdir(exist_ok=True)
        damage.set_policy(site, "")
        site.sql(
            """CREATE TABLE visits (id int PRIMARY KEY, person text, seen_at timestamptz NOT NULL, amount bigint,
                                    body text);
               CREATE INDEX ON visits (seen_at);
               INSERT INTO visits SELECT n, 'user-' || n %% 10, timestamptz '2025-01-01Z' + n * interval '1s',
                   hashint4(n), left(encode(sha256(n::text::bytea), 'hex'), 56) FROM generate_series(1, 140000) n;
               INSERT INTO visits VALUES (0, 'new', %s, 0, 'x');
               CREATE TABLE plain AS TABLE visits""",
            (NOW,),
        )
        site.ok("install", "--at", NOW)
        site.move("visits", "warm-to-cold")
        [(self.location,)] = site.sql("SELECT location FROM tiering.unit")
        self.key = self.location[self.location.rindex("lake/visits/") :]
        self.intact = (self.root / self.key).read_bytes() if self.root else damage.read(site, self.key)
        assert len(self.intact) > 4 << 20
        self.expected = {statement: site.sql(statement.format("plain")) for statement in STATEMENTS}
        metadata = pq.read_metadata(io.BytesIO(self.intact))
        self.footer = range(len(self.intact) - metadata.serialized_size - 8, len(self.intact))
        self.chunks = [metadata.row_group(g).column(c) for g in range(metadata.num_row_groups) for c in range(5)]
        self.in_amount = self.chunks[3].data_page_offset + self.chunks[3].total_compressed_size // 2

    def write(self, content):
        """Replace the file's bytes, and forget what earlier reads have found."""
        if self.root:
            (self.root / self.key).write_bytes(content)
        else:
            self.site.s3().put_object(Bucket=self.site.setting("lake_bucket"), Key=self.key, Body=bytes(content))
        self.site.sql("DELETE FROM tiering.object_check")

    def flip(self, offset, bit=0):
        content = bytearray(self.intact)
        content[offset] ^= 1 << bit
        self.write(content)

    def is_recorded(self):
        return self.site.sql("SELECT location FROM tiering.object_check WHERE problem <> ''") == [(self.location,)]

    def run(self, stores, statement):
        """Return "right", or "refused" after a recorded CorruptCopy. Fail on anything else."""
        try:
            result = query(stores, statement.format("visits"))
        except errors.CorruptCopy as exc:
            failure = exc
        else:
            assert list(zip(*(c.to_pylist() for c in result.columns), strict=True)) == self.expected[statement]
            return "right"
        assert f"tiering scrub --object {self.location}" in failure.hint
        assert self.is_recorded()
        return "refused"


@pytest.fixture(scope="module", params=["s3", "directory"])
def shared(request, stack, module_settings, tmp_path_factory):
    database = module_settings.lake_bucket.replace("-", "_") + request.param
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE DATABASE {database}")
    url = type(module_settings.hot_pg_url)(stack.postgres.url(database))
    settings = module_settings.model_copy(update={"hot_pg_url": url, "warm_pg_url": url})
    yield LargeFile(settings, tmp_path_factory.mktemp(request.param), request.param)
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute(f"DROP DATABASE {database} WITH (FORCE)")


@pytest.fixture
def file(shared):
    yield shared
    shared.write(shared.intact)


def flip_at_random(file, count, seed):
    """Flip bits, half anywhere and a quarter each in the footer and in page headers. Count the outcomes."""
    chance = random.Random(seed)
    outcomes = Counter()
    with file.site.entered(), open_current_stores() as stores:
        for number in range(count):
            chunk = chance.choice(file.chunks)
            header = chance.choice([chunk.data_page_offset, chunk.dictionary_page_offset or chunk.data_page_offset])
            anywhere = range(len(file.intact))
            place = (anywhere, file.footer, anywhere, range(header, header + 24))[number % 4]
            file.flip(chance.choice(place), chance.randrange(8))
            outcomes[file.run(stores, chance.choice(STATEMENTS))] += 1
    return outcomes


def test_no_flipped_bit_gives_a_wrong_answer(file):
    assert set(flip_at_random(file, 24, seed=1)) == {"right", "refused"}


@pytest.mark.parametrize("kept_bytes", [0, 1 << 20, -1])
def test_a_truncated_file_is_damaged(file, kept_bytes):
    file.write(file.intact[:kept_bytes])
    with file.site.entered(), open_current_stores() as stores:
        assert file.run(stores, STATEMENTS[1]) == "refused"


@pytest.mark.parametrize("change", ["DELETE FROM {}", "UPDATE {} SET checksums = 'wrong'"], ids=["missing", "wrong"])
def test_the_hash_decides_without_valid_block_checksums(file, change):
    recorded = file.site.sql("SELECT checksums::text FROM tiering.block_checksum")
    file.site.sql(change.format("tiering.block_checksum"))
    file.flip(file.in_amount)
    with file.site.entered(), open_current_stores() as stores:
        assert file.run(stores, STATEMENTS[1]) == "refused"
        file.write(file.intact)
        assert file.run(stores, STATEMENTS[1]) == "right"
    assert file.site.sql("SELECT checksums::text FROM tiering.block_checksum") == recorded != []


def test_the_scrub_adds_missing_block_checksums_and_prunes_others(file):
    recorded = file.site.sql("SELECT file_name, checksums::text FROM tiering.block_checksum")
    file.site.sql("UPDATE tiering.block_checksum SET file_name = 'gone.parquet'")
    file.site.ok("scrub")
    assert file.site.sql("SELECT file_name, checksums::text FROM tiering.block_checksum") == recorded


def test_a_reader_that_may_not_write_checks_too(file, monkeypatch):
    url = file.site.setting("hot_pg_url") + "?options=-c%20default_transaction_read_only%3Don"
    file.site.sql("DELETE FROM tiering.block_checksum")
    with file.site.entered(), monkeypatch.context() as patched:
        patched.setenv("TIERING_HOT_PG_URL", url)
        patched.setenv("TIERING_WARM_PG_URL", url)
        with open_current_stores() as stores:
            assert file.run(stores, STATEMENTS[1]) == "right"
            file.flip(file.in_amount)
            with pytest.raises(errors.CorruptCopy):
                query(stores, STATEMENTS[1].format("visits"))
    assert not file.is_recorded()
    file.write(file.intact)
    file.site.ok("scrub")


@pytest.mark.parametrize("shared", ["s3"], indirect=True)
def test_a_query_downloads_only_its_columns(file, monkeypatch):
    sizes = []

    def measure(request):
        answer = request.forward()
        sizes.append(len(answer.body) if ".parquet" in request.path else 0)
        return answer

    with file.site.entered(), http_proxy(file.site.setting("s3_url"), measure) as url:
        monkeypatch.setenv("TIERING_S3_URL", url)
        with open_current_stores() as stores:
            assert file.run(stores, STATEMENTS[1]) == "right"
    assert 0 < sum(sizes) < len(file.intact) / 4


@pytest.mark.parametrize(
    "words",
    [
        ("query", "SELECT sum(amount) FROM visits", "--engine", "auto"),
        ("query", "SELECT sum(amount) FROM visits", "--engine", "duckdb"),
        ("query", "SELECT sum(amount) FROM visits", "--engine", "postgres"),
        ("fsck", "--deep", "--at", NOW),
        ("shrink", "visits", "--now", "--yes", "--no-rewrite"),
    ],
    ids=["auto", "duckdb", "postgres", "fsck", "shrink"],
)
def test_a_command_that_sees_damage_raises_the_alert(file, words):
    file.flip(file.in_amount)
    ran = file.site.tiering(*words)
    assert ran.code != 0 or words[0] == "shrink"
    assert "LakeObjectDamaged" in file.site.tiering("health", "--json").out
    assert file.site.tiering("query", "SELECT sum(id) FROM visits").code == 1


def test_the_client_returns_no_damaged_value(file):
    file.flip(file.in_amount)
    budgets = Budgets(hot=600, warm=600, cold=600, write=600)
    with file.site.entered(), open_sync_access(budgets=budgets) as access, pytest.raises(errors.CorruptCopy):
        access.read("visits", datetime(2025, 1, 1, tzinfo=UTC), NOW)
    assert file.is_recorded()


def test_a_history_view_returns_no_damaged_value(fresh_settings, tmp_path):
    values = "sin(n), (SELECT string_agg(md5(n || ' ' || part), '') FROM generate_series(1, 400) part)"
    site = SlicedTable.create(fresh_settings, tmp_path, "amount float8, body text", values, rows=2500)
    key = min(key for key in site.lake_keys() if key.endswith(".parquet"))
    assert len(damage.read(site, key)) > 4 << 20
    damage.flip_bit(site, key)
    with site.served(), pytest.raises(psycopg2.Error, match="is damaged"):
        site.sql("SELECT sum(amount) FROM slice.cold")
    assert site.sql("SELECT problem FROM tiering.object_check") == [("wrong_hash",)]
