"""How DuckDB is opened: offline, alike in every version, and only with signed extensions."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from pydantic import SecretStr

from tests.support.iceberg_reader import require_extension_wheels
from tiering import errors
from tiering.query.stores.duck import _extension_path, duckdb_connection
from tiering.stores.objects.s3 import S3Objects

pytestmark = pytest.mark.slow

NOWHERE = S3Objects("http://127.0.0.1:1", "none", SecretStr("key"), SecretStr("secret"), "us-east-1")


def test_no_extension_is_downloaded_and_a_missing_one_is_named() -> None:
    with duckdb_connection(NOWHERE) as engine:
        query = "SELECT current_setting('autoinstall_known_extensions'), current_setting('autoload_known_extensions')"
        assert engine.execute(query).fetchall() == [(False, False)]
        assert engine.filesystem_is_registered("s3") == (_extension_path("httpfs") is None)
    with pytest.raises(errors.SettingsError, match="Install duckdb-extension-spatial=="):
        duckdb_connection(NOWHERE, extensions=["spatial"])


def test_operators_mean_the_same_in_every_version() -> None:
    with duckdb_connection(None) as engine:
        row = engine.execute("SELECT 'ab' ~ 'a', 1 % 0, 1 // 0, list_transform([1], x -> x + 1)").fetchone()
    assert row == (False, None, None, [2])


def test_corrupt_extension_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require_extension_wheels()
    genuine = _extension_path("avro")
    damaged = tmp_path / "duckdb_extension_avro" / genuine.relative_to(genuine.parents[2])
    damaged.parent.mkdir(parents=True)
    shutil.copyfile(genuine, damaged)
    (tmp_path / "duckdb_extension_avro" / "__init__.py").touch()
    with damaged.open("r+b") as file:
        file.seek(genuine.stat().st_size // 2)
        (byte,) = file.read(1)
        file.seek(-1, 1)
        file.write(bytes([byte ^ 1]))
    with monkeypatch.context() as patched:
        patched.syspath_prepend(tmp_path)
        for _ in range(2):
            with pytest.raises(errors.StoreUnavailable, match="signature"):
                duckdb_connection(NOWHERE, extensions=["avro"])
    for _ in range(2):
        duckdb_connection(NOWHERE, extensions=["httpfs", "avro"]).close()
