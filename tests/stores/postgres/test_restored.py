"""What a restore writes into postgresql.auto.conf, and what is removed from it."""

import pytest

from tests.support.difficult import TEXTS, covers
from tiering.stores.postgres.restore_settings import configure_recovery, remove_restore_settings

OWN = "archive_command = 'cp %p /archive'\nwork_mem = '8MB'\n"
RELEASED = """\
# Written by `tiering restore`: the server recovers to its target and is isolated from the original server.
restore_command = 'exit 1'  # all required WAL is in pg_wal and was checked; recovery fails if any is missing
recovery_target = ''
recovery_target_lsn = '0/3000028'
recovery_target_timeline = '2'
hot_standby = off  # a hot standby needs as many connections and workers as the original server
archive_mode = off
archive_command = ''
primary_conninfo = ''
synchronous_standby_names = ''
listen_addresses = '127.0.0.1'
"""
REWRITTEN = "restore_command = 'exit 1'\nrecovery_target_lsn = '0/3000028'\nhot_standby = 'off'\narchive_mode = 'off'\n"


@pytest.mark.parametrize("left", [RELEASED, RELEASED * 2, REWRITTEN])
def test_settings_of_an_earlier_release_are_removed_once_recovery_has_run(tmp_path, left):
    file = tmp_path / "postgresql.auto.conf"
    file.write_text(OWN + left)
    (tmp_path / "recovery.signal").touch()
    remove_restore_settings(tmp_path)
    assert file.read_text() == OWN + left
    (tmp_path / "recovery.signal").unlink()
    remove_restore_settings(tmp_path)
    assert file.read_text() == OWN


def test_only_a_side_copy_gets_lasting_settings(tmp_path):
    file = tmp_path / "postgresql.auto.conf"
    include = "include_if_exists = 'recovery.signal'\n"
    file.write_text(OWN + "primary_conninfo = 'host=former'\n" + RELEASED)
    configure_recovery(tmp_path, "0/4000000", 3, is_side_copy=False)
    assert file.read_text() == OWN + include
    configure_recovery(tmp_path, "0/4000000", 3, is_side_copy=True)
    assert {"archive_mode = 'off'", "synchronous_standby_names = ''"} < set(file.read_text().splitlines())
    remove_restore_settings(tmp_path)
    assert file.read_text() == OWN + include


def test_the_same_values_are_kept_where_no_restore_wrote_them(tmp_path):
    file = tmp_path / "postgresql.auto.conf"
    text = "archive_mode = 'off'\nrecovery_target_name = 'mine'\n"
    file.write_text(text)
    remove_restore_settings(tmp_path)
    assert file.read_text() == text


@covers("tiering/stores/postgres/restore_settings.py:_write_lines")
def test_other_settings_are_kept_byte_for_byte(tmp_path):
    file = tmp_path / "postgresql.auto.conf"
    values = [text.encode(errors="replace") for text in TEXTS.values()] + [b"latin-1 \xe4"]
    own = b"".join(b"cluster_name = '%s'\n" % value for value in values)
    file.write_bytes(own + RELEASED.encode())
    remove_restore_settings(tmp_path)
    assert file.read_bytes() == own
