"""Print the backed-up settings and policy files as JSON, for `infra/make_env.py --from-backup`.

This is deliberately not a subcommand of `tiering`, because its output contains passwords.
"""

from __future__ import annotations

import base64
import json
import sys

from tiering import errors
from tiering.backup import open_catalogue
from tiering.cli import output
from tiering.recovery import read_saved_configuration
from tiering.settings import load_recovery_settings


def main() -> int:
    """Print the configuration from the backups, using the environment's backup settings. Return the exit code."""
    try:
        catalogue = open_catalogue(load_recovery_settings())
        saved = read_saved_configuration(catalogue, None)
    except errors.TieringError as exc:
        output.print_error(exc, False)
        return output.exit_code(exc)
    files = {path: base64.b64encode(data).decode() for path, data in saved.files.items()}
    sys.stdout.write(json.dumps({"variables": saved.variables, "files": files}) + "\n")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
