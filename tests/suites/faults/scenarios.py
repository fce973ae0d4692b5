"""The backup and recovery faults that tests inject. `backup_faults` injects others, and runs these with --tests.

One line per fault with its expected outcome, which is never a silently wrong result.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Scenario:
    """A fault, and the test that injects it."""

    fault: str
    test: str


_PG = "backup/test_postgres.py::test_"
_MONGO = "backup/test_mongo.py::test_"
_REDIS = "backup/test_redis.py::test_"
_AOF = "backup/test_redis_aof.py::test_"
_FILES = "backup/test_files.py::test_"
_LAKE = "backup/test_lake.py::test_"
_CATALOGUE = "backup/test_catalogue.py::test_"
_SWEEP = "backup/test_retention.py::test_"
_VAULT = "backup/test_vault.py::test_"
_EVIDENCE = "recovery/test_evidence.py::test_"

TESTS = (
    Scenario("a target past the end of the log", f"{_PG}unreachable_targets_are_refused_with_the_reason"),
    Scenario("an outage at any read of a restore", f"{_PG}outage_at_any_read_fails_the_restore"),
    Scenario("a hole in the log", f"{_PG}wal_gap_never_shortens_a_recovery_and_triggers_a_full_backup"),
    Scenario("a segment pushed with other bytes", f"{_PG}archive_command_never_replaces_and_small_objects_are_merged"),
    Scenario("restore_command in an outage", f"{_PG}fetch_distinguishes_the_end_of_the_archive_from_a_failure"),
    Scenario("slot lost, timelines switched", f"{_PG}lost_machine_is_restored_from_the_bucket_and_archiving_continues"),
    Scenario("a flipped byte, PostgreSQL", f"{_PG}a_flipped_byte_of_any_stored_object_is_found_before_a_server_starts"),
    Scenario("a target that cannot be exact, MongoDB", f"{_MONGO}inexact_restore_is_refused"),
    Scenario("an oplog that rolled over", f"{_MONGO}oplog_rollover_is_reported_as_a_gap_that_no_restore_crosses"),
    Scenario("a server restored meanwhile", f"{_MONGO}restored_server_starts_a_new_incarnation"),
    Scenario("a collection renamed meanwhile", f"{_MONGO}concurrent_backup_and_rename_are_refused"),
    Scenario("a flipped byte, MongoDB", f"{_MONGO}a_flipped_byte_anywhere_is_found_before_anything_is_written"),
    Scenario("MongoDB killed while it is archived", f"{_MONGO}archiving_resumes_after_the_server_is_killed"),
    Scenario("MongoDB lost altogether", f"{_MONGO}losing_the_server_keeps_the_writes_archived_under_load"),
    Scenario("oplog archived late or twice", f"{_MONGO}late_or_duplicate_ranges_are_replayed_in_order"),
    Scenario("slots on their way", f"{_REDIS}migrating_slots_are_refused"),
    Scenario("masters changed meanwhile", f"{_REDIS}change_of_masters_during_the_backup_is_refused"),
    Scenario("a wrong slot map", f"{_REDIS}wrong_slot_map_fails_the_test_restore"),
    Scenario("a flipped byte, Redis", f"{_REDIS}a_flipped_byte_is_found_before_a_server_starts"),
    Scenario("Redis killed while it sends", f"{_REDIS}a_server_that_dies_while_it_sends_leaves_no_backup"),
    Scenario("a wrong password", f"{_REDIS}wrong_password_is_reported_but_not_shown"),
    Scenario("rewrites while files are copied", f"{_AOF}backup_during_writes_and_rewrites_ends_between_two_commands"),
    Scenario("a rewrite without end", f"{_AOF}endless_rewrite_is_refused"),
    Scenario("append-only files elsewhere, or off", f"{_AOF}remote_or_disabled_aof_is_reported"),
    Scenario("an append-only file cut at its source", f"{_AOF}truncated_file_fails_the_test_restore"),
    Scenario("a file that never stands still", f"{_FILES}changing_file_is_read_again_or_reported_as_torn"),
    Scenario("paths that lead outside", f"{_FILES}nothing_is_written_outside_of_the_directory"),
    Scenario("a spoiled shared part", f"{_FILES}corrupt_chunk_is_detected_and_stored_again"),
    Scenario("a lost lake bucket", f"{_LAKE}lost_bucket_is_restored_to_match_its_catalog"),
    Scenario("a lake object that is nowhere", f"{_LAKE}one_unrecoverable_object_refuses_the_whole_restore"),
    Scenario("a half-uploaded backup", f"{_CATALOGUE}partly_uploaded_backup_does_not_exist"),
    Scenario("one record lost", f"{_CATALOGUE}missing_key_is_reported_and_one_lost_record_hides_no_other"),
    Scenario(
        "the holder of a lease killed",
        f"{_CATALOGUE}lease_of_a_process_that_was_killed_on_this_machine_is_free_at_once",
    ),
    Scenario("a holder thought dead", f"{_CATALOGUE}holder_of_an_expired_lease_cannot_publish"),
    Scenario("a clock that ran ahead, at retention", f"{_SWEEP}machine_whose_clock_is_ahead_deletes_nothing"),
    Scenario("retention killed at every call", f"{_SWEEP}run_killed_at_any_call_resumes_to_the_same_result"),
    Scenario("retention beside a backup", f"{_SWEEP}retention_waits_for_a_running_backup"),
    Scenario("an older object of the same name", f"{_VAULT}older_object_with_the_same_name_is_rejected"),
    Scenario("frames left out or exchanged", f"{_VAULT}frames_cannot_be_omitted_or_reordered"),
    Scenario("evidence taken out", f"{_EVIDENCE}removed_record_is_detected"),
)
