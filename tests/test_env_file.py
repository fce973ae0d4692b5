"""Settings are validated once, and again after any change of their sources."""

import os
from pathlib import Path

from tiering.settings import load_settings

REQUIRED = "TIERING_HOT_PG_URL=postgresql://a\nTIERING_WARM_PG_URL=postgresql://a\nTIERING_S3_URL=http://a\n"


def test_settings_follow_the_file_the_environment_and_the_directory(tmp_path, monkeypatch):
    def write(directory, bucket):
        directory.mkdir(exist_ok=True)
        (directory / ".env").write_text(f"{REQUIRED}TIERING_LAKE_BUCKET={bucket}\n")
        os.utime(directory / ".env", (0, 0))
        monkeypatch.chdir(directory)
        return load_settings().lake_bucket

    monkeypatch.delenv("TIERING_LAKE_BUCKET", raising=False)
    assert [write(tmp_path, "one"), write(tmp_path, "two"), write(tmp_path / "other", "six")] == ["one", "two", "six"]
    for site in ("east", "west"):
        monkeypatch.setenv("SITE", site)
        assert write(tmp_path, "${SITE}") == site
    monkeypatch.setenv("HOME", str(tmp_path / "other"))
    assert load_settings(Path("~/.env")).lake_bucket == "six"
    monkeypatch.setenv("TIERING_LAKE_BUCKET", "exported")
    assert load_settings().lake_bucket == "exported"
