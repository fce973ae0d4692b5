"""A reconciliation continues only with a later, intact file."""

from tests.support.builders import dataset
from tiering.recovery.plan import reconcile


def test_a_file_must_have_the_hash_in_its_key():
    key = f"lake/bars/year=2024/20240105-g1-{'a' * 16}.parquet"
    assert reconcile.key_matches_hash(key, "a" * 64)
    assert not reconcile.key_matches_hash(key, "a" * 15 + "b" * 49)


def test_the_trash_of_another_dataset_or_of_a_delete_is_not_a_source():
    names = ["bars_20240105_m7_hot", "bars_daily_20240105_m7_hot", "bars_20240105_m7_deleted"]
    assert [name for name in names if reconcile.parse_hot_trash(dataset(name="bars"), f"tier_trash.{name}")] == names[
        :1
    ]


def test_a_column_whose_id_another_has_taken_is_named():
    assert reconcile.find_renumbered_column({1: "id", 3: "low", 4: "high"}, {"id": 1, "low": 2, "high": 3}) == "low"
