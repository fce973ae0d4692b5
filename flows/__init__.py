"""Tiering's Prefect flows, which run the tasks of `tasks/`."""

import pkgutil

__path__ = pkgutil.extend_path(__path__, __name__)  # keeps the modules in a user's folder of this name importable
