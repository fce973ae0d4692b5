"""A file to remove from a lake table is found in whichever manifest lists it."""

from __future__ import annotations

import sys
from datetime import timedelta

import pytest

from tests.support.setups.lake_table import BARS, BEGIN, bar_rows, bench  # noqa: F401 - a fixture
from tiering.model import Span

pytestmark = pytest.mark.slow


def test_file_is_found_among_many_manifests_with_fast_thread_switching(bench):  # noqa: F811
    files = [bench.bars(BEGIN + timedelta(days=31 * month)) for month in range(7)]
    for file in files:
        bench.publish(file)
    usual = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        staged = [bench.lake.stage("bars", remove=[file.location for file in files[first::2]]) for first in (0, 1) * 10]
    finally:
        sys.setswitchinterval(usual)
    bench.lake.publish(staged[0])
    assert set(bench.lake.files("bars")) == set(files[1::2])


def test_file_is_found_in_an_unpartitioned_table(bench):  # noqa: F811
    bench.lake.ensure_table("weeks", BARS, Span(days=7), "ts")
    assert bench.lake.partition_transform("weeks") == ""
    old, new = (bench.write(bar_rows(BEGIN, count), dataset="weeks") for count in (1, 2))
    bench.lake.publish(bench.lake.stage("weeks", add=[old]))
    bench.lake.publish(bench.lake.stage("weeks", add=[new], remove=[old.location]))
    assert bench.lake.files("weeks") == (new,)
