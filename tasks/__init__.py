"""The Prefect tasks that wrap the library's functions.

`tiering.tasks` loads `public.py` under another package name, so that module and all that it needs use relative imports.
"""

import pkgutil

__path__ = pkgutil.extend_path(__path__, __name__)  # keeps the modules in a user's folder of this name importable
