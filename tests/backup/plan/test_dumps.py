"""The choice of PostgreSQL's backup method, and of the entries of a dump that a restore runs."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tiering import errors
from tiering.backup.plan import dumps
from tiering.backup.plan.dumps import ArchiveEntry, DumpedDatabase, DumpedExtension, DumpUse
from tiering.backup.plan.method import find_physical_obstacle
from tiering.model.servers import PostgresFacts
from tiering.policy.backups import parse_strategy

NUMBERS = st.integers(0, 2**32)
TEXTS = st.text(st.characters(exclude_characters="\n"))
ENTRIES = st.builds(ArchiveEntry, NUMBERS, st.tuples(NUMBERS, NUMBERS), TEXTS, st.lists(NUMBERS).map(tuple))
CRON = DumpedExtension("pg_cron", "1.6", "pg_catalog", False, ["cron job"])
NOTHING = dumps.DestinationObjects()
DATABASE = DumpedDatabase("shop", 14, "UTF8", "C", "C", [CRON], {}, [], [], [], [], [])


@given(st.lists(ENTRIES, max_size=4))
def test_a_listing_is_parsed_whatever_the_names(entries):
    listing = ";\n; Archive created at …\n"
    for entry in entries:
        listing += "{}; {} {} {}\n".format(entry.number, *entry.object_id, entry.text)
        listing += f";\tdepends on: {' '.join(map(str, entry.depends_on))}\n" if entry.depends_on else ""
    assert dumps.parse_archive_listing(listing) == entries


@pytest.mark.parametrize("use", list(DumpUse))
def test_only_a_new_primary_gets_the_logins_to_other_servers(use):
    texts = ["TABLE DATA public t me", "TABLE DATA cron job me", "ACL public TABLE t me", "USER MAPPING - USER MAPPING"]
    entries = [ArchiveEntry(number, (0, 0), text) for number, text in enumerate(texts)]
    assert dumps.select_entries(entries, DATABASE, use, ["pg_cron"], NOTHING) == (
        [0],
        [2, 3] if use is DumpUse.PRIMARY else [2],
    )


@pytest.mark.parametrize("use", list(DumpUse))
def test_only_a_new_primary_gets_the_jobs_of_pg_cron(use):
    jobs = ArchiveEntry(1, (0, 0), "TABLE DATA cron job me")
    assert dumps.select_entries([jobs], DATABASE, use, [], NOTHING) == ([1] if use is DumpUse.PRIMARY else [], [])


def test_a_view_of_the_jobs_is_optional_without_pg_cron():
    entries = [ArchiveEntry(1, (0, 0), "EXTENSION - pg_cron "), ArchiveEntry(2, (0, 0), "VIEW public jobs me", (1,))]
    assert dumps.select_entries(entries, DATABASE, DumpUse.SCRATCH, ["pg_cron"], NOTHING) == ([], [2])


def test_a_manifest_of_a_later_format_is_not_called_corrupt():
    assert dumps.parse_dump_manifest(dumps.manifest_to_json([DATABASE]), 1, "b") == [DATABASE]
    with pytest.raises(errors.Unsupported):
        dumps.parse_dump_manifest(b"[{}]", 2, "b")
    with pytest.raises(errors.CorruptCopy):
        dumps.parse_dump_manifest(b"[{}]", 1, "b")


def test_a_passing_refusal_does_not_change_the_method():
    assert not find_physical_obstacle(PostgresFacts(170000, replication="… exceeds max_wal_senders"))
    assert not find_physical_obstacle(PostgresFacts(170000, provider="Supabase"))
    assert not find_physical_obstacle(PostgresFacts(170000, provider="Supabase", replication="… is shutting down"))
    assert find_physical_obstacle(PostgresFacts(170000, provider="Supabase", replication="no pg_hba.conf entry"))
    assert find_physical_obstacle(PostgresFacts(170000, replication="no pg_hba.conf entry"))
    assert find_physical_obstacle(PostgresFacts(140023))


@pytest.mark.parametrize("keys", ["logical, log: continuous", "logical, incremental: every 4h", "dump", "[]"])
def test_an_impossible_method_is_refused(keys):
    with pytest.raises(errors.PolicyError, match="method"):
        parse_strategy(f"backup_strategy:\n  postgresql: {{full: daily 02:00 UTC, retention: 7d, method: {keys}}}", "")
