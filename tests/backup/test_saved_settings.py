"""A configuration backup has the effective settings, wherever they come from, and no key."""

from dotenv import dotenv_values

from tests.support.commands import run_in_process
from tests.support.setups.installation import Installation


def test_settings_from_the_environment_are_saved_encrypted(fresh_settings, tmp_path):
    site = Installation.configured(fresh_settings, tmp_path)
    settings = dict(dotenv_values(tmp_path / ".env")) | {"TIERING_BACKUP_DIR": str(tmp_path / "vault")}
    settings |= {"TIERING_NOTIFY_URLS": "json://a?b=$c&d=#e json://量", "TIERING_FAN_OUT": "5"}
    (tmp_path / ".env").write_text("TIERING_FAN_OUT=3\nOWN=7")
    key = settings.pop("TIERING_BACKUP_KEY")
    others = {"TIERING_EVIDENCE_KEY": key, "HOST_ENV_TIERING_BACKUP_KEY": key, "UNRELATED_TOKEN": "x"}
    others |= {"HOST_ENV_POSTGRES_PASSWORD": "of-the-host", "TIERING_MONITOR_URL": "http://a/'$b'"}

    def tiering(*words, **more):
        return run_in_process(settings | others | more, site.directory, *words)

    tiering("backups", "init", TIERING_BACKUP_KEY=key)
    taken = tiering("backup", "configuration", TIERING_BACKUP_KEY=key)
    tiering("restore", "--store", "configuration", "--into", "saved", TIERING_BACKUP_KEY=key)

    saved = dotenv_values(tmp_path / "saved/installation/.env")
    assert saved == {name: value for name, value in settings.items() if value} | {
        "OWN": "7",
        "POSTGRES_PASSWORD": "of-the-host",
    }
    assert "neither data nor settings are backed up" in tiering("backup", "configuration").stderr
    assert "not in the backup: TIERING_EVIDENCE_KEY" in taken.stderr
    assert "TIERING_MONITOR_URL, whose value" in taken.stderr
    assert not [
        file for file in (tmp_path / "vault").rglob("*") if file.is_file() and b"of-the-host" in file.read_bytes()
    ]
