"""Generate the backup key of a project that has none, because it has never started the embedded servers."""

from __future__ import annotations

from tiering import errors
from tiering.backup import initialize_location
from tiering.config.env_file import save_variables
from tiering.embedded import generate_key
from tiering.settings import ENV_FILE, load_recovery_settings, read_variables
from tiering.stores.objects.backups import open_backup_location

BACKUP_KEY = "TIERING_BACKUP_KEY"
NEW_KEY_NOTE = (
    "Saved a new TIERING_BACKUP_KEY in .env. Copy it to another machine: no backup can be restored without it."
)


def create_missing_backup_key() -> bool:
    """Save a new key in the project's `.env` if no key is set, and return whether that was done.

    Without a `.env`, the settings come from elsewhere, as in a container, where a saved key would soon be lost.

    Raises:
        SettingsError: The backup location is not empty, so its key must be found instead.
    """
    if not ENV_FILE.exists() or any(variables.get(BACKUP_KEY) for variables in read_variables()):
        return False
    key = generate_key()
    location = open_backup_location(load_recovery_settings(backup_key=key))
    initialize_location(location)
    if next(location.list(""), None):
        cause = f"the backup location {location.location('')} is already in use, and this variable is not set"
        hint = "Set it to the key of those backups, or choose an empty location."
        raise errors.SettingsError("read settings", BACKUP_KEY, cause, hint)
    save_variables(ENV_FILE, {BACKUP_KEY: key})
    return True
