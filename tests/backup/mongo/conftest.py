"""Two MongoDB servers for the tests of this package, and a backup catalogue in a directory."""

from __future__ import annotations

from base64 import b64encode

import pytest
from pydantic import SecretStr

from tests.support.directory_objects import DirectoryObjects
from tiering.backup.catalogue import Catalogue
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.embedded.binaries import find_mongod
from tiering.embedded.scratch.servers import scratch_mongo


@pytest.fixture(scope="session")
def mongod():
    return find_mongod()


@pytest.fixture(scope="module")
def target_url():
    """A server to restore into."""
    with scratch_mongo() as url:
        yield url


@pytest.fixture(scope="module")
def urls(target_url):
    """A server to back up, and one to restore into."""
    with scratch_mongo() as source_url:
        yield source_url, target_url


@pytest.fixture
def catalogue(tmp_path):
    keys = Keyring(SecretStr(b64encode(bytes(32)).decode()))
    return Catalogue(Vault(DirectoryObjects(tmp_path / "objects"), keys))
