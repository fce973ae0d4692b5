"""`tiering grants`: print the privileges that the policy needs as one SQL script."""

from __future__ import annotations

from tiering.cli import output, project
from tiering.cli.common import Json


def grants(as_json: Json = False) -> None:
    """Print the SQL that gives Tiering's role its privileges.

    The script has what your policy needs on the PostgreSQL server in TIERING_HOT_PG_URL, for the role in that URL. Read
    it, and run it in the same database as a superuser. The command itself changes nothing. The role must also own the
    tables whose rows it moves.

    Examples:
        tiering grants
        tiering grants > grants.sql
    """
    from tiering.onboarding import list_grants
    from tiering.settings import configured_policies, load_url

    script = "\n".join(list_grants(load_url(project.HOT_URL), configured_policies()))
    output.emit_text({"script": script}, as_json, script)
