"""What long work shares: progress, the check of scratch space, and decoding in bounded memory."""

from __future__ import annotations

import logging
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from pathlib import Path

import pyarrow as pa
import pytest

from tiering import errors
from tiering.stores.arrow.sizes import decode_dictionary
from tiering.stores.progress import Progress
from tiering.stores.scratch_space import require_scratch_space


def test_a_command_prints_the_progress_of_long_work_only() -> None:
    program = """
import logging
from tiering.cli.output import prepare_logging
from tiering.stores.progress import Progress
prepare_logging()
logging.getLogger("other").setLevel(logging.INFO)
logging.getLogger("other").info("hidden")
progress = Progress("export", "events", 8000, clock=iter([0, 20, 40, 60]).__next__)
list(progress.track([range(1000)] * 3))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stderr == "INFO tiering.progress: export events: 2,000 rows, 50 rows/s, 25% done, about 0:02:00 left\n"


def test_progress_of_another_thread_is_logged_in_the_context_of_its_run(caplog: pytest.LogCaptureFixture) -> None:
    run: ContextVar[str] = ContextVar("run", default="")
    run.set("ours")
    progress = Progress("export", "events", clock=iter([0, 50]).__next__)
    with (
        caplog.at_level(logging.INFO, "tiering.progress"),
        caplog.filtering(lambda _: run.get() == "ours"),  # type: ignore[arg-type]
        ThreadPoolExecutor(1) as pool,
    ):
        pool.submit(progress.advance, 100).result()
    assert caplog.messages == ["export events: 100 rows, 2 rows/s"]


def test_missing_scratch_space_is_refused_with_a_remedy(tmp_path: Path) -> None:
    require_scratch_space(tmp_path, 1, "export", "events")
    with pytest.raises(errors.StoreFull, match="TIERING_SCRATCH_DIR"):
        require_scratch_space(tmp_path, shutil.disk_usage(tmp_path).total + 1, "export", "events")
    with pytest.raises(errors.SettingsError, match="absent"):
        require_scratch_space(tmp_path / "absent", 1, "export", "events")


def test_one_long_value_of_a_dictionary_is_not_reserved_for_every_row() -> None:
    values = ["x" * 6_000_000, None, *["short"] * 60_000]
    encoded = pa.array(values).dictionary_encode()
    default_pool = pa.default_memory_pool()
    pa.set_memory_pool(pa.system_memory_pool())
    try:
        allocated_before = default_pool.total_bytes_allocated() + pa.system_memory_pool().total_bytes_allocated()
        assert decode_dictionary(encoded).to_pylist() == values
        assert decode_dictionary(encoded[1:]).to_pylist() == values[1:]
        allocated = default_pool.total_bytes_allocated() + pa.system_memory_pool().total_bytes_allocated()
    finally:
        pa.set_memory_pool(default_pool)
    assert allocated - allocated_before < 200 << 20
