"""Another region's settings come only from its own file, never from this region's environment."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import SecretStr

from tiering.errors import SettingsError
from tiering.settings import Settings, load_region_settings


def _own(directory: Path) -> Settings:
    url = SecretStr("postgresql://u:secret@east/trading")
    return Settings(_env_file=None, hot_pg_url=url, warm_pg_url=url, s3_url="http://east", regions_dir=directory)  # type: ignore[call-arg]


def test_other_region_is_read_from_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIERING_HOT_PG_URL", "postgresql://u:secret@east/trading")
    monkeypatch.setenv("TIERING_S3_URL", "http://east")
    (tmp_path / ".env.us-west-2").write_text("TIERING_S3_URL=http://west\nTIERING_SOMETHING=else\n")
    found = load_region_settings(_own(tmp_path), "us-west-2", is_own=False)
    assert found is not None
    assert (found.s3_url, found.hot_pg_url) == ("http://west", None)


def test_own_region_is_read_from_the_settings(tmp_path: Path) -> None:
    found = load_region_settings(_own(tmp_path), "us-east-1", is_own=True)
    assert found is not None
    assert found.hot_pg_url is not None
    assert found.hot_pg_url.get_secret_value() == "postgresql://u:secret@east/trading"
    assert "u:secret" not in str(found)


def test_a_region_without_a_file_is_not_set_up(tmp_path: Path) -> None:
    assert load_region_settings(_own(tmp_path), "us-west-2", is_own=False) is None


def test_binary_region_file_is_named_in_the_error(tmp_path: Path) -> None:
    (tmp_path / ".env.us-west-2").write_bytes("TIERING_S3_URL=http://w\u00e4st".encode("cp1252"))
    with pytest.raises(SettingsError, match=r"\.env\.us-west-2"):
        load_region_settings(_own(tmp_path), "us-west-2", is_own=False)
