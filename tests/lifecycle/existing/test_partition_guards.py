"""An owner's table keeps its own partitions, chunks and newest columns."""

from contextlib import closing
from dataclasses import replace

import psycopg2
import pytest
from pydantic import SecretStr

from tests.corrections.notes import HOT, TABLE, TODAY, WARM, time_of
from tests.corrections.tiered_notes import COLUMNS, DUE, open_notes
from tests.support.servers.timescale import Timescale, find_missing_program
from tests.support.setups.few_datasets import without_mongo
from tiering import errors
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.sweep.leftovers import sweep_empty_partitions
from tiering.lifecycle.tables import detach
from tiering.lifecycle.untier.api import untier_dataset
from tiering.model import Transition
from tiering.stores.postgres.connection import SESSION_SETTINGS, Postgres, execute
from tiering.stores.postgres.startup import STARTUP_MARK

DEFINITION = "{class: user_data, table: public.visits, time_column: ts, key: [person, ts], unit: 1d}"
TABLES = f"""CREATE TABLE public.visits ({COLUMNS}) PARTITION BY RANGE (ts);
             CREATE TABLE public.others PARTITION OF public.visits DEFAULT"""


@pytest.fixture
def notes(fresh_settings):
    with open_notes(without_mongo(fresh_settings), {TABLE: DEFINITION}) as opened:
        opened.install(TABLES)
        opened.write(HOT)
        opened.write(WARM)
        yield opened


def test_rows_stay_in_a_table_that_is_altered_just_before_their_seal(notes):
    context = notes.context(notes.move(Transition.HOT_TO_WARM, before=MoveStep.SEAL))

    with notes.paused("SELECT FROM tiering.move FOR UPDATE", detach.seal_partition, context) as seal:
        notes.sql("ALTER TABLE public.visits ADD mood text DEFAULT 'calm'")

    with pytest.raises(errors.CommitConflict, match="altered"):
        seal.result()
    assert notes.sql("SELECT count(*) FROM public.visits") == [(6,)]


def test_rows_return_to_the_default_partition_that_they_came_from(notes):
    notes.move(Transition.HOT_TO_WARM)

    untier_dataset(notes.stores, notes.dataset, notes.unit(WARM).begin, TODAY, TODAY, "test")

    assert notes.sql("SELECT count(*) FROM public.others") == [(6,)]


@pytest.mark.slow
def test_the_sweep_chooses_only_the_chunks_that_a_move_has_emptied(notes, tmp_path):
    if missing := find_missing_program():
        pytest.skip(f"the WebAssembly build of TimescaleDB needs {missing}")
    notes.write(DUE)
    notes.move(Transition.HOT_TO_WARM)
    # That build cannot run a move, so its table is emptied with SQL.
    with Timescale(tmp_path) as server, closing(Postgres(SecretStr(server.url), "TimescaleDB")) as hot:
        # It ignores startup options, but its only session keeps them once they are set.
        with closing(psycopg2.connect(server.url)) as connection, connection:
            for name, value in (SESSION_SETTINGS | STARTUP_MARK).items():
                execute(connection, "SELECT set_config(%s, %s, false)", (name, value))
        hypertable = replace(notes, stores=replace(notes.stores, hot=hot))
        hypertable.sql(f"CREATE TABLE public.visits ({COLUMNS})")
        hypertable.sql("SELECT public.create_hypertable('public.visits', 'ts', chunk_time_interval => interval '1d')")
        for age in (WARM - 1, WARM, DUE):
            hypertable.write(age)
        hypertable.sql("DELETE FROM public.visits WHERE ts <> %s", (time_of(DUE),))
        chunks = "SELECT chunk_schema || '.' || chunk_name FROM timescaledb_information.chunks WHERE range_start = %s"
        [(emptied_chunk,)] = hypertable.sql(chunks, (notes.unit(WARM).begin,))

        # A real sweep would wait for its own lock, because that build shows no pid in pg_locks.
        results = sweep_empty_partitions(hypertable.stores, notes.dataset, TODAY, dry_run=True)

    assert [result.location for result in results] == [emptied_chunk]
