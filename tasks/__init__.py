"""The Prefect tasks that Tiering's flows run. Each task wraps functions of the `tiering` library.

The tasks in `public.py` are also offered to users as `tiering.tasks`, which loads that file under another package name.
`public.py` and the modules of this package that it needs must therefore use relative imports.
"""

import pkgutil

__path__ = pkgutil.extend_path(__path__, __name__)  # keeps the modules in a user's folder of this name importable
