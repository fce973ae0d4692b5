"""Find the URLs of the databases that `tiering init` inspects. On a terminal, ask for a missing one and save it."""

from __future__ import annotations

import getpass
import re
import sys
from contextlib import closing, suppress

from pydantic import SecretStr

from tiering import errors
from tiering.cli import output
from tiering.cli.common import is_interactive
from tiering.config.env_file import save_variables
from tiering.settings import ENV_FILE, load_url, read_variables
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.urls import parse_url

POSTGRES_VARIABLE = "TIERING_HOT_PG_URL"
MONGO_VARIABLE = "TIERING_HOT_MONGO_URL"
APPLICATION_VARIABLE = "DATABASE_URL"
EXAMPLE = "postgresql://user:password@host:5432/database"

_SCHEME = re.compile(r"(jdbc:)?(postgres|postgresql|postgis|pgsql)(\+\w+)?://", re.IGNORECASE)
_PRISMA_PARAMETERS = ("schema", "connection_limit", "pool_timeout", "pgbouncer")


def find_database_urls() -> tuple[SecretStr | None, SecretStr | None]:
    """Return the URLs of the hot PostgreSQL and MongoDB databases. At least one is set. Raises SettingsError."""
    lines, exported = read_variables()
    variables = lines | exported
    postgres = load_url(POSTGRES_VARIABLE) if variables.get(POSTGRES_VARIABLE) else None
    mongo = load_url(MONGO_VARIABLE) if variables.get(MONGO_VARIABLE) else None
    if postgres or mongo:
        return postgres, mongo
    offered_url = None
    with suppress(errors.SettingsError):  # it is not set
        offered_url = _to_libpq_url(load_url(APPLICATION_VARIABLE).get_secret_value())
    if is_interactive() and (url := _ask_for_url(offered_url)):
        with closing(Postgres(url, "your database").connect()):
            save_variables(ENV_FILE, {POSTGRES_VARIABLE: url.get_secret_value()})
        output.note(f"Saved {POSTGRES_VARIABLE} in {ENV_FILE}.")
        return url, None
    hint = f"Run `export {POSTGRES_VARIABLE}={EXAMPLE}`, and then try again."
    if offered_url and not is_interactive():
        hint += f" To use the database in {APPLICATION_VARIABLE}, run the command on a terminal, where it can ask you."
    subject = f"{POSTGRES_VARIABLE} or {MONGO_VARIABLE}"
    raise errors.SettingsError("read settings", subject, "the URL of your database is not set", hint)


def _ask_for_url(offered_url: SecretStr | None) -> SecretStr | None:
    if offered_url:
        output.note(f"Use {_describe_url(offered_url)} from {APPLICATION_VARIABLE}? [Y/n]")
        if sys.stdin.readline().lower() in ("\n", "y\n", "yes\n"):
            return offered_url
    try:
        url = _to_libpq_url(getpass.getpass(f"URL of your database, as in {EXAMPLE} (hidden): ", sys.stderr))
    except EOFError:
        return None
    if url:
        output.note(f"Connecting to {_describe_url(url)}.")
    return url


def _to_libpq_url(text: str) -> SecretStr | None:
    """Convert a URL as SQLAlchemy, Django, Rails or Prisma write it. Return None if it is not a PostgreSQL URL."""
    text = text.strip()
    if not (scheme := _SCHEME.match(text)):
        return None
    credentials, at, location = text[scheme.end() :].rpartition("@")
    address, _, query = location.partition("?")
    parameters = [item for item in query.split("&") if item and item.partition("=")[0] not in _PRISMA_PARAMETERS]
    query = "&".join(re.sub("^ssl=(?!true$)", "sslmode=", item) for item in parameters)  # asyncpg's name
    return SecretStr(f"postgresql://{credentials}{at}{address}{'?' if query else ''}{query}")


def _describe_url(url: SecretStr) -> str:
    """Name a URL's database and host. Raise SettingsError if they could contain a part of the password."""
    parameters = parse_url(url, "your database")
    address = ":".join(filter(None, (parameters.get("host", "localhost"), parameters.get("port"))))
    text = f"the database {parameters.get('dbname') or parameters.get('user', 'of your user')} on {address}"
    if "@" in text:
        hint = "In the password, write @ as %40 and / as %2F."
        raise errors.SettingsError("read settings", "your database", "the PostgreSQL URL is malformed", hint)
    return text
