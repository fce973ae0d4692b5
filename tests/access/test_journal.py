"""The journal after crashes and damage: no acknowledged record is lost silently."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import resource
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path

import pytest

from tiering import errors
from tiering.access.stores.journal import rejected
from tiering.access.stores.journal.appending import WriteJournal, open_journals
from tiering.access.stores.journal.segments import FORMAT, HEAD_BYTES, read_segment

PAYLOADS = [b"one", b"", b"three " * 40, b"four"]


async def append(journal: WriteJournal, payload: bytes) -> None:
    """Append a record and wait for its acknowledgement."""
    answer: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def done(_: int, problem: errors.TieringError | None) -> None:
        answer.set_exception(problem) if problem else answer.set_result(None)

    journal.append([payload], done)
    await answer


def written(root: Path, payloads: list[bytes] = PAYLOADS) -> Path:
    """Write records like a process that then dies, and return their segment."""

    async def work() -> None:
        (journal,) = open_journals(root)
        list(journal.recover())
        for payload in payloads:
            await append(journal, payload)
        journal.close()

    asyncio.run(work())
    (segment,) = [path for path in root.glob("*/*.log") if path.stat().st_size]
    return segment


def recovered(root: Path) -> list[bytes]:
    """Return the records that the next process recovers."""
    (journal,) = open_journals(root)
    try:
        return [payload for _, payload in journal.recover()]
    finally:
        journal.close()


def test_torn_record_is_truncated_at_any_length(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    segment = written(tmp_path)
    whole = segment.read_bytes()
    for end in range(len(whole) - HEAD_BYTES - len(PAYLOADS[-1]), len(whole)):
        segment.write_bytes(whole[:end])
        assert recovered(tmp_path) == PAYLOADS[:-1]
    assert not caplog.records, "it was never acknowledged, so nothing is logged"
    # Records appended afterwards are recovered too.
    segment.write_bytes(whole[:-1])

    async def go_on() -> None:
        (journal,) = open_journals(tmp_path)
        assert [number for number, _ in journal.recover()] == [1, 2, 3]
        await append(journal, b"five")
        journal.close()

    asyncio.run(go_on())
    assert recovered(tmp_path) == [*PAYLOADS[:-1], b"five"]


def test_flipped_byte_is_detected_and_other_records_are_read(tmp_path: Path) -> None:
    whole = written(tmp_path).read_bytes()
    for place in range(len(FORMAT), len(whole)):
        found = read_segment(whole[:place] + bytes([whole[place] ^ 0x20]) + whole[place + 1 :])
        assert found.damaged, f"the change of byte {place} was not detected"
        assert [payload for _, payload in found.records] in [PAYLOADS[:n] + PAYLOADS[n + 1 :] for n in range(4)]


def test_original_of_a_damaged_segment_is_kept(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    segment = written(tmp_path)
    damaged = segment.read_bytes().replace(b"three three", b"three thrEE", 1)
    segment.write_bytes(damaged)
    expected = [PAYLOADS[0], PAYLOADS[1], PAYLOADS[3]]
    assert recovered(tmp_path) == expected
    (kept,) = segment.parent.glob("*.damaged")
    assert kept.read_bytes() == damaged
    assert "acknowledged rows may be missing" in caplog.text
    caplog.clear()
    assert recovered(tmp_path) == expected
    assert not caplog.records, "it is logged only once"


def test_empty_file_has_no_records(tmp_path: Path) -> None:
    segment = written(tmp_path)
    segment.with_name(f"{5:020d}.log").touch()
    segment.with_name(f"{6:020d}.log").write_bytes(FORMAT[:5])
    assert recovered(tmp_path) == PAYLOADS


def test_journal_of_a_newer_format_is_skipped(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    segment = written(tmp_path)
    newer = segment.read_bytes().replace(b"journal 3", b"journal 4")
    segment.write_bytes(newer)
    (journal,) = open_journals(tmp_path)
    journal.close()
    assert journal.directory != segment.parent, "rows go to a new journal"
    assert segment.read_bytes() == newer
    assert caplog.records[0].levelno == logging.ERROR
    assert "another version" in caplog.text


@contextmanager
def file_size_limit(size: int) -> Iterator[None]:
    """Limit this process's file size, to simulate a full disk without mounting one."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
        signal.signal(signal.SIGXFSZ, handler)


def test_full_disk_rejects_writes_and_loses_nothing(tmp_path: Path) -> None:
    async def work() -> None:
        (journal,) = open_journals(tmp_path)
        await append(journal, b"before")
        with file_size_limit(1000):
            for _ in range(3):
                with pytest.raises(errors.StoreFull, match="the disk is full"):
                    await append(journal, b"much " * 1000)
            await append(journal, b"little")
        await append(journal, b"after")
        journal.close()

    asyncio.run(work())
    assert recovered(tmp_path) == [b"before", b"little", b"after"]


def test_records_of_one_append_are_atomic(tmp_path: Path) -> None:
    async def work() -> None:
        (journal,) = open_journals(tmp_path)
        for limit, expected in ((1000, [errors.StoreFull] * 3), (100_000, [None] * 3)):
            answers: list[object] = []
            with file_size_limit(limit):
                journal.append([b"a" * 400] * 3, lambda _, problem, to=answers: to.append(problem and type(problem)))
                while len(answers) < 3:
                    await asyncio.sleep(0)
                await append(journal, b"")
            assert answers == expected
        journal.close()

    asyncio.run(work())
    assert recovered(tmp_path) == [b"", *[b"a" * 400] * 3, b""]


def _hold(root: Path, told: Connection) -> None:
    journals = open_journals(root)
    told.send([journal.name for journal in journals])
    told.recv()


def test_other_directories_are_ignored(tmp_path: Path) -> None:
    """The database identifies a journal by name, and every volume has its own `lost+found`."""
    (tmp_path / "lost+found").mkdir()
    (journal,) = open_journals(tmp_path)
    journal.close()
    assert journal.name != "lost+found"
    assert list((tmp_path / "lost+found").iterdir()) == []


def test_two_processes_never_hold_one_journal(tmp_path: Path) -> None:
    left = written(tmp_path).parent.name
    context = multiprocessing.get_context("fork")
    ends = [context.Pipe() for _ in range(2)]
    processes = [context.Process(target=_hold, args=(tmp_path, theirs)) for _, theirs in ends]
    for process in processes:
        process.start()
    held = [ours.recv() for ours, _ in ends]
    assert sorted(name for names in held for name in names).count(left) == 1
    assert all(held), "the second process creates its own journal"
    for process in processes:
        process.kill()
        process.join()
    assert len(open_journals(tmp_path)) == 2, "the next process takes over both"


def test_closed_journal_rejects_appends(tmp_path: Path) -> None:
    async def work() -> None:
        (journal,) = open_journals(tmp_path)
        journal.close()
        with pytest.raises(errors.StoreUnavailable, match="closed"):
            await append(journal, b"late")

    asyncio.run(work())


def test_a_rewrite_of_rejected_rows_drops_a_torn_line_that_may_name_a_person(tmp_path):
    path = tmp_path / rejected.FILE_NAME
    path.write_text('{"user": "kept"}\n{"user": "erased", "no')
    rejected.rewrite_entries(path, lambda entry: entry)
    assert path.read_text() == '{"user": "kept"}\n'
