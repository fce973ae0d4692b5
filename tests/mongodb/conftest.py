"""Tests of what only MongoDB itself can show."""

from __future__ import annotations

from base64 import b64encode

import pytest
from pydantic import SecretStr

from tests.stores.objects.directory import DirectoryObjects
from tiering.embedded.binaries import find_mongod
from tiering.ops.backup.catalogue import Catalogue
from tiering.stores.vault.sealing import Keyring, Vault


@pytest.fixture(scope="session", autouse=True)
def mongod():
    return find_mongod()


@pytest.fixture
def catalogue(tmp_path):
    return Catalogue(Vault(DirectoryObjects(tmp_path), Keyring(SecretStr(b64encode(bytes(32)).decode()))))
