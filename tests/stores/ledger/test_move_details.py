"""The records of a move read and write the JSON keys that the releases have stored."""

from tests.support.move_details import RECORD_BY_ATTRIBUTE
from tiering.stores.ledger.move_details import DetailsRecord, DocumentDetails, LakeFileDetails, MoveDetails

RELEASED_KEYS = """
accepted before checked chunks_stamp class_before copied_at_check copied_bytes delete etag expired_at field_id_max
fingerprint given_back has_validation hot_mark_number ids is_batched is_discard is_oversized is_unequal keep_until
kept_fingerprint key late mark outdated_at overdue_at partition partition_definition print
quarantined_at reopened_count replaced reserved_bytes restored_count row_bytes_max rows rows_stamp selected sha256
skipped_count sources stage stamp storage_class suppressed_triggers table_identity tier time_format time_zone undone
unsettled untyped unusual update_digest updated_field_ids written_columns
""".split()  # noqa: SIM905


def test_each_released_key_belongs_to_exactly_one_record():
    keys = [field.alias for record in DetailsRecord.__subclasses__() for field in record.model_fields.values()]
    assert sorted(keys) == sorted([*RELEASED_KEYS, "checked_count", "child_rows", "remedy"])
    assert len(RECORD_BY_ATTRIBUTE) == len(keys)


def test_combined_records_store_only_the_attributes_that_were_set():
    details = LakeFileDetails(object_key="a.parquet") | DocumentDetails(has_unretired_source=None)
    details |= MoveDetails(is_checked=False)
    assert details.to_json() == {"key": "a.parquet", "unsettled": None, "checked": False}
