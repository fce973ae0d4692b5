"""`fsck --deep` reads several cold units at once, and reports them in order."""

import os
import threading
from contextlib import closing
from dataclasses import replace

import pytest

from tests.lifecycle.few_datasets import open_bars
from tests.support.servers.faulty_proxy import FaultyProxy
from tests.support.setups.table_dataset import NOW, days_ago
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.plan.fsck import FindingCode, count_readers
from tiering.stores.machine import count_cores

GB = 1 << 30


def test_readers_are_limited_by_cores_memory_and_scratch_space():
    sizes = [GB] * 20 + [5 * GB]
    assert count_readers(sizes, 8, 64 * GB, 100 * GB) == 8
    assert count_readers(sizes, 8, 2 * GB, 100 * GB) == 4
    assert count_readers(sizes, 8, 64 * GB, 14 * GB) == 3
    assert count_readers(sizes, 8, 64 * GB, 0) == 1


@pytest.mark.parametrize(
    ("group", "files", "is_limited"),
    [
        ("0::/pod/app", {"pod/app/cpu.max": "max 100000", "pod/cpu.max": "50000 100000"}, True),
        ("0::/", {"cpu.max": "max 100000"}, False),
        ("3:cpu,cpuacct:/app", {"cpu/cpu.cfs_quota_us": "100000", "cpu/cpu.cfs_period_us": "100000"}, True),
        ("3:cpu,cpuacct:/app", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, False),
    ],
)
def test_cores_follow_the_cgroup(tmp_path, group, files, is_limited):
    for name, text in {"proc/self/cgroup": group, **{f"sys/fs/cgroup/{k}": v for k, v in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert count_cores(tmp_path) == (1 if is_limited else len(os.sched_getaffinity(0)))


@pytest.mark.skipif(count_cores() < 2, reason="needs two cores")
def test_a_slow_object_delays_no_other_and_keeps_its_place_in_the_report(fresh_settings):
    with open_bars(fresh_settings) as world, closing(FaultyProxy(fresh_settings.s3_url)) as proxy:
        for days in (0, 900, 901, 902, 903):
            world.insert_day(days_ago(days))
        world.run()
        world.run()
        stores = world.stores
        _, *records = stores.ledger.units(world.dataset.name)  # the oldest is read first, to test the access
        for record in records[:2]:
            key = stores.key(record.location)
            stores.objects._client.put_object(Bucket=stores.lake_bucket, Key=key, Body=bytes(record.size_bytes))
        first, _, last = (record.location.rpartition("/")[2].encode() for record in records)
        last_requested = threading.Event()
        overtaken = []
        proxy.before[first + b" HTTP"] = lambda: overtaken.append(last_requested.wait(25))
        proxy.before[last + b" HTTP"] = last_requested.set
        report = run_fsck(replace(stores, objects=replace(stores.objects, endpoint_url=proxy.url)), NOW, deep=True)
    assert overtaken == [True]
    expected = [(FindingCode.WRONG_HASH, str(record.unit)) for record in records[:2]]
    assert [(finding.code, finding.subject) for finding in report.findings] == expected
