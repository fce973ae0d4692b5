"""`python -m benchmarks.child JOB`: one side of a comparison in a process of its own. Arguments: JSON on stdin.

Prints one JSON line: the seconds of the work itself, after imports and loading compiled code, and the process's peak
memory. That is VmHWM, because ru_maxrss starts at the parent's value.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import re
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from benchmarks.flow.backlog_job import backlog
from benchmarks.growth.child import ask_and_plan
from benchmarks.moves.ordinary_jobs import archive_script, rows_to_lake
from benchmarks.moves.peers import duckdb, pandas, pipe, rivet, run_program

Found = dict[str, Any]

REST_LOOKS = 6
IDLE_SECONDS_MAX = 0.1
"""Servers are idle once they have used less than this fraction of a CPU for this many seconds."""


def export(values: dict[str, str], table: str, out: str) -> Found:
    """Our copy stage, as lifecycle/lake/lake_file.py does it: heap partition to sorted Parquet in a local file."""
    from benchmarks.world import YEAR, opened
    from tiering.lifecycle.plan.columns import plan_columns
    from tiering.stores.parquet import file as parquet
    from tiering.stores.postgres import copy as pgcopy
    from tiering.stores.postgres import partitions
    from tiering.stores.postgres.connection import identifier

    _warm_up()
    with opened(settings_of(values), YEAR) as (stores, dataset), Path(out).open("w+b") as file:
        with stores.warm.transaction("describe", table) as connection:
            columns = plan_columns(partitions.described_columns(connection, table))
        began = time.perf_counter()
        batches = pgcopy.read_parallel(stores.warm, identifier(table), columns, table)
        written = parquet.write_parquet(batches, columns, dataset.sort, file, scratch=stores.scratch_dir)
        return {
            "seconds": time.perf_counter() - began,
            "rows": written.row_count,
            "bytes": written.size_bytes,
        }


def move(values: dict[str, str], servers: dict[str, int]) -> Found:
    """The whole verified move of the one warm unit: plan, seal, check, copy, upload, read back, compare, commit."""
    from benchmarks.world import NOW, OWNER, YEAR, begin, opened
    from tiering.embedded.progress import measure_work
    from tiering.lifecycle import api as lifecycle
    from tiering.lifecycle.plan.steps import MoveStep
    from tiering.model import Transition

    def used() -> dict[str, float]:
        return {"ours": time.process_time(), **{name: measure_work([pid])[0] for name, pid in servers.items()}}

    _warm_up()
    _import_as_a_flow_run()
    with opened(settings_of(values), YEAR) as (stores, dataset):
        libraries_mb = peak_mb()
        before = used()
        began = time.perf_counter()
        (move_id,) = begin(stores, dataset, Transition.WARM_TO_COLD)
        lifecycle.run_moves(stores, [move_id], NOW, OWNER, [MoveStep.SEAL])
        report = lifecycle.run_moves(stores, [move_id], NOW, OWNER, [MoveStep.CHECK])[0].report
        lifecycle.run_moves(stores, [move_id], NOW, OWNER, [MoveStep.COPY, MoveStep.VERIFY, MoveStep.COMMIT])
        receipt = lifecycle.read_receipt(stores, move_id)
        seconds = time.perf_counter() - began
        processor = {name: total - before[name] for name, total in used().items()}
    assert receipt.state == "COMMITTED", receipt
    assert report is not None, "a unit that was sealed is validated"
    stages = dict(receipt.stage_seconds)
    # The checkpoint also writes the copy; only the validation counts as its own time.
    stages |= {"check": report.seconds, "copy": stages["check"] + stages["copy"] - report.seconds}
    found = {"seconds": seconds, "rows": receipt.row_count, "bytes": receipt.bytes_after}
    return found | {"stages": stages, "processor": processor, "libraries_mb": libraries_mb}


def parts(values: dict[str, str], table: str, size_bytes: int, program: str, environment: dict[str, str]) -> Found:
    """The lower bound of a verified move: one COPY, one hashing pass, and the bytes to disk, to S3 and back."""
    import hashlib
    import tempfile
    import uuid

    from benchmarks.world import YEAR, opened
    from tiering.context.suite_files import load_suite
    from tiering.lifecycle.checkpoints.plan import unsigned_columns
    from tiering.lifecycle.plan.columns import plan_columns
    from tiering.stores.postgres.connection import identifier
    from tiering.stores.postgres.fingerprint import hash_sums
    from tiering.stores.postgres.partitions import described_columns

    data = os.urandom(size_bytes)
    key = f"parts/{uuid.uuid4()}"
    seconds = {}
    sha256 = hashlib.sha256(data).hexdigest()
    copy = [program, "-X", "-o", os.devnull, "-c", f"COPY {table} TO STDOUT (FORMAT binary)"]
    with (
        opened(settings_of(values), YEAR) as (stores, dataset),
        stores.warm.transaction("hash", table) as connection,
        tempfile.TemporaryFile(dir=stores.scratch_dir) as file,
    ):
        columns = plan_columns(described_columns(connection, table))
        list(stores.objects.list(key))  # its client is made once in a process
        for name, part in {
            "COPY": lambda: run_program(copy, environment, "."),
            "hashing": lambda: hash_sums(
                connection, identifier(table), columns, dataset.key, unsigned_columns(load_suite(dataset), columns)
            ),
            "disk": lambda: file.write(data),
            "upload": lambda: stores.objects.put_new(key, file, size_bytes, sha256),
            "download": lambda: stores.objects.digest(key),
        }.items():
            began = time.perf_counter()
            part()
            seconds[name] = time.perf_counter() - began
    return {"parts": seconds}


def documents(values: dict[str, str], mongo: int | None = None) -> Found:
    """Move the oldest due unit of news hot to warm and on to cold: the whole protocol, each way.

    With the process ID `mongo`, also measure the CPU seconds of this process and MongoDB until the first commit.
    """
    from benchmarks.moves.cpu_clock import sample_cpu_seconds
    from benchmarks.world import opened_documents
    from tiering.model import Transition

    _import_as_a_flow_run()
    with opened_documents(settings_of(values)) as (stores, dataset):
        with sample_cpu_seconds(mongo) if mongo else nullcontext([]) as samples:
            warm = _move_documents(stores, dataset, Transition.HOT_TO_WARM)
        if samples:
            first = max(used for at, used in samples if at <= warm["planned_at"])
            warm["cpu_seconds"] = (
                min(used for at, used in samples if at >= warm["planned_at"] + warm["committed"]) - first
            )
        return {"warm": warm, "cold": _move_documents(stores, dataset, Transition.WARM_TO_COLD)}


def _move_documents(stores: Any, dataset: Any, transition: Any) -> Found:
    """Time one move: until its copy is the authoritative one, and the removal of the source after that."""
    from benchmarks.world import NOW, OWNER, begin
    from tiering.lifecycle import api as lifecycle
    from tiering.lifecycle.plan.steps import MoveStep

    began = time.perf_counter()
    (move_id,) = begin(stores, dataset, transition, NOW, 1)
    planned = time.perf_counter()
    for step in (MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY, MoveStep.VERIFY):
        lifecycle.run_moves(stores, [move_id], NOW, OWNER, [step])
    verified = time.perf_counter()
    # This also retires the source, which the ledger's time for the commit leaves out.
    lifecycle.run_moves(stores, [move_id], NOW, OWNER, [MoveStep.COMMIT])
    done = time.perf_counter()
    receipt = lifecycle.read_receipt(stores, move_id)
    assert receipt.state == "COMMITTED", receipt
    stages = dict(receipt.stage_seconds)
    return {
        "planned_at": planned,
        "committed": verified - planned + stages["commit"],
        "settled": done - verified - stages["commit"],
        "whole": done - began,
        "stages": stages,
    }


def documents_copy(values: dict[str, str], days: int) -> Found:
    """The copy stages alone, as the moves do them: a unit into another collection, and into a Parquet file."""
    import tempfile
    from datetime import timedelta

    from benchmarks.world import NOW, opened_documents
    from tiering.lifecycle.documents import collections
    from tiering.policy.spans import unit_bounds
    from tiering.stores.bson.columns import document_columns
    from tiering.stores.bson.typed import to_lake_batch
    from tiering.stores.parquet import file as parquet
    from tiering.stores.pipe import map_in_background, read_ahead

    with opened_documents(settings_of(values)) as (stores, dataset):
        from tiering.model import Unit

        source = collections.hot(stores, dataset)
        unit = Unit(dataset.name, *unit_bounds(NOW + timedelta(days=days), dataset.unit))
        began = time.perf_counter()
        tally = collections.DocumentTally()
        read = tally.tally_batches(read_ahead(source.read(unit)), stores.scratch_dir)
        for _ in map_in_background(lambda batch: source.documents.insert_missing("copy", batch), read):
            pass
        source.documents.drop("copy")
        with tempfile.TemporaryFile(dir=stores.scratch_dir) as file:
            rows = (
                to_lake_batch(batch, dataset)[0]
                for batch in collections.DocumentTally().tally_batches(source.read(unit), stores.scratch_dir)
            )
            parquet.write_parquet(rows, document_columns(dataset), dataset.key, file, scratch=stores.scratch_dir)
        return {"seconds": time.perf_counter() - began, "rows": tally.fingerprint.row_count}


def pump(source: str, source_table: str, target: str, target_table: str) -> Found:
    """Our streamed hand-over between two databases, commit included."""
    import psycopg2

    from tiering.lifecycle.plan.columns import plan_columns
    from tiering.stores.postgres import copy as pgcopy
    from tiering.stores.postgres import partitions
    from tiering.stores.postgres.connection import identifier

    _warm_up()
    reading = psycopg2.connect(source)
    writing = psycopg2.connect(target)
    columns = plan_columns(partitions.described_columns(reading, source_table))
    began = time.perf_counter()
    rows, size = pgcopy.stream_table(reading, identifier(source_table), writing, identifier(target_table), columns)
    writing.commit()
    return {"seconds": time.perf_counter() - began, "rows": rows, "bytes": size}


def backup(url: str, store: dict[str, str], key: str, kind: str) -> Found:
    """Back up PostgreSQL into the vault, while another process streams its WAL like `tiering stream`."""
    from datetime import UTC, datetime

    from pydantic import SecretStr

    from tiering.backup.postgres import take as backup_postgres
    from tiering.model.backup import BackupKind

    catalogue = catalogue_of(store, key)
    catalogue.entries()  # the bucket's client is made once in a process, as other code is loaded once
    began = time.perf_counter()
    found = backup_postgres.take_postgres_backup(catalogue, SecretStr(url), "main", BackupKind(kind), datetime.now(UTC))
    return {"seconds": time.perf_counter() - began, "backup_id": found.backup_id}


def restore(store: dict[str, str], key: str, lsn: str, into: str, programs: str) -> Found:
    """Restore PostgreSQL to an LSN, and sync the files, which is otherwise left to the server's start."""
    from tiering.backup.plan.wal import parse_target
    from tiering.backup.postgres.restore import restore_directory
    from tiering.backup.stores.postgres.programs import PgTools

    catalogue = catalogue_of(store, key)
    began = time.perf_counter()
    restore_directory(catalogue, parse_target(lsn, inclusive=False), Path(into), "main", PgTools(Path(programs)))
    os.sync()
    return {"seconds": time.perf_counter() - began}


def catalogue_of(store: dict[str, str], key: str) -> Any:
    """Open the vault in a directory or a bucket."""
    from pydantic import SecretStr

    from tiering.backup.catalogue import Catalogue
    from tiering.backup.vault.encrypted import Keyring, Vault
    from tiering.stores.objects.directory import BackupDirectory
    from tiering.stores.objects.s3 import S3Objects

    keys = Keyring(SecretStr(key))
    if "directory" in store:
        return Catalogue(Vault(BackupDirectory(Path(store["directory"])), keys))
    credentials = (SecretStr(store["access"]), SecretStr(store["secret"]))
    return Catalogue(Vault(S3Objects(store["url"], store["bucket"], *credentials, store["region"]), keys))


def small_units(environment: dict[str, str], dataset: str, instants: list[str], servers: list[int]) -> Found:
    """Run the hot-to-warm flow twice; measure the second run here and in the servers, until they are idle."""
    os.environ.update(environment)
    from datetime import datetime

    from prefect.events.worker import EventsWorker
    from prefect.logging.handlers import APILogWorker

    from flows.lifecycle import hot_to_warm
    from tiering.embedded.progress import measure_work

    told = ""
    seconds = 0.0
    server_seconds = 0.0
    idle = 0.0
    for instant in instants:
        began = time.monotonic()
        seconds = time.process_time()
        server_seconds = measure_work(servers)[0]
        told = str(hot_to_warm(dataset=dataset, at=datetime.fromisoformat(instant), return_state=True).message)
        APILogWorker.drain_all(timeout=60)
        EventsWorker.drain_all(timeout=60)
        seconds = time.process_time() - seconds
        idle = _rest(servers)
        server_seconds = measure_work(servers)[0] - server_seconds - idle * (time.monotonic() - began)
    return {"told": told, "seconds": seconds, "server_seconds": server_seconds}


def copy_csv(values: dict[str, str], file: str, servers: list[int]) -> Found:
    """PostgreSQL's own COPY of a file that has its columns."""
    import psycopg2

    with psycopg2.connect(values["hot_pg_url"]) as connection, connection.cursor() as cursor, Path(file).open() as rows:
        before = _work(servers)
        cursor.copy_expert("COPY hot.index_bars FROM STDIN (FORMAT csv, HEADER)", rows)
        connection.commit()
        return {"seconds": _work(servers) - before, "rows": cursor.rowcount}


def load_csv(values: dict[str, str], file: str, servers: list[int]) -> Found:
    """`tiering load` of the same file: read, validated, then loaded."""
    from benchmarks.world import YEAR, opened
    from tiering.cli.ingest.adopt import limit_heaps
    from tiering.ingest.files.api import load_file

    limit_heaps()
    with opened(settings_of(values), YEAR) as (stores, _):
        before = _work(servers)
        done = load_file(stores, Path(file), "index_bars")
        return {"seconds": _work(servers) - before, "rows": done.inserted}


def adopt(values: dict[str, str], servers: list[int]) -> Found:
    """`tiering adopt copy`, then `verify`."""
    from benchmarks.world import YEAR, opened
    from tiering.cli.ingest.adopt import limit_heaps
    from tiering.tradingagents.adoption import api as ops
    from tiering.tradingagents.adoption.stores.mongo import PlatformServer

    def quiet(_count: int, _name: str) -> None:
        """Discard progress reports."""

    limit_heaps()
    settings = settings_of(values)
    with opened(settings, YEAR) as (stores, _):
        platform = PlatformServer(settings.hot_mongo_url, [])
        before = _work(servers)
        copied, _ = ops.copy(stores, platform, quiet)
        halfway = _work(servers)
        compared, _ = ops.verify(stores, platform, quiet)
        wrong = sum(one.missing + one.different for one in compared)
        rows = sum(one.written for one in copied if one.dataset != "originals")
        return {
            "copy_seconds": halfway - before,
            "verify_seconds": _work(servers) - halfway,
            "rows": rows,
            "wrong": wrong,
        }


def tier(values: dict[str, str], now: str, servers: list[int]) -> Found:
    """Move all that was adopted and is due, in groups as the flows do."""
    from datetime import datetime

    from benchmarks.world import OWNER, YEAR, opened
    from tiering.lifecycle import api as moves
    from tiering.lifecycle.plan.steps import MoveStep, group_moves
    from tiering.lifecycle.steps import run_step
    from tiering.model import Transition
    from tiering.tradingagents.adoption.plan.routes import DATASETS

    at = datetime.fromisoformat(now)
    before = _work(servers)
    moved = 0
    with opened(settings_of(values), YEAR) as (stores, _):
        for dataset in (moves.require_dataset(stores, name) for name in DATASETS):
            for transition in (Transition.HOT_TO_WARM, Transition.COMPRESS, Transition.WARM_TO_COLD):
                plan = moves.plan_dataset(stores, dataset, at, [transition])
                move_ids = moves.begin_moves(stores, plan)
                waiting = iter(move_ids)
                for group in ([next(waiting) for _ in group] for group in group_moves(plan.moves, 1)):
                    for step in MoveStep:
                        run_step(stores, step, group, at, OWNER, print)
                assert not (
                    left := [one for one in moves.read_receipts(stores, move_ids) if one.state != "COMMITTED"]
                ), left[0]
                moved += len(move_ids)
                so_far = f"{_work(servers) - before:.0f} s and {peak_mb():.0f} MB so far"
                print(f"  {dataset.name}, {transition}: {len(move_ids)} units; {so_far}", file=sys.stderr)
    return {"seconds": _work(servers) - before, "moves": moved}


def _warm_up() -> None:
    """Have the compiled code ready."""
    from tiering.kernels import warm_up

    warm_up()


def _import_as_a_flow_run() -> None:
    """Load the libraries of a move, which a run from the fork server already has."""
    from tiering.stores.objects.connection import load_models

    load_models()
    for name in ("tiering.stores.lake.tables", "pyiceberg.io.pyarrow", "sqlalchemy.dialects.postgresql"):
        importlib.import_module(name)
    gc.freeze()


def _work(servers: list[int]) -> float:
    """Sum the CPU seconds of this process and the servers."""
    from tiering.embedded.progress import measure_work

    return time.process_time() + measure_work(servers)[0]


def _rest(servers: list[int]) -> float:
    """Wait until the servers are idle; return their idle CPU use per second."""
    from tiering.embedded.progress import measure_work

    used = [measure_work(servers)[0]]
    while len(used) <= REST_LOOKS or used[-1] - used[-1 - REST_LOOKS] > REST_LOOKS * IDLE_SECONDS_MAX:
        time.sleep(1)
        used.append(measure_work(servers)[0])
    return (used[-1] - used[-1 - REST_LOOKS]) / REST_LOOKS


def command(directory: str, words: list[str]) -> Found:
    """Run a `tiering` command in an installation's directory."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
    variables["PYTHONPATH"] = str(Path(__file__).parents[1])
    line = [sys.executable, "-P", "-m", "tiering.cli", *words, "--json"]
    return {"document": json.loads(subprocess.check_output(line, cwd=directory, env=variables))}


def settings_of(values: dict[str, str]) -> Any:
    """Build the settings from plain values, and from nothing else."""
    from tiering.settings import Settings

    return Settings(_env_file=None, **values)  # type: ignore[arg-type,call-arg]


def peak_mb() -> float:
    """The most memory that this process, or one that it ran, ever had resident."""
    own = re.search(r"VmHWM:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert own is not None, "Linux says it"
    # Our children begin small, as we are: nothing big has been imported where we run one.
    children = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
    return max(int(own[1]), children) / 1024


JOBS: dict[str, Callable[..., Found]] = {
    job.__name__: job
    for job in (
        *(export, duckdb, move, parts, documents, documents_copy, rivet, pandas, pump, pipe, backup, small_units),
        *(copy_csv, load_csv, adopt, tier, rows_to_lake, archive_script, ask_and_plan, backlog, command, restore),
    )
}


def main() -> None:
    """Do one job and print what it took."""
    found = JOBS[sys.argv[1]](**json.load(sys.stdin))
    print(json.dumps(found | {"rss_mb": peak_mb()}))


if __name__ == "__main__":
    main()
