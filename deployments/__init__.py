"""Derive Prefect deployments from the policy file, and deploy Tiering's flows to a Prefect server.

The package also contains the default policy file, table schemas and data quality suites.

Read apply.py first, which deploys to a Prefect server. changes.py plans the changes, and ownership.py decides which
objects on the server belong to Tiering. runtime/ has the processes that run the flows.

The modules `bringup`, `engine`, `health`, `resident` and `worker` are only `python -m` entry points. Kubernetes
manifests and work pools contain these names, and running processes are recognized by them.
"""

import pkgutil

__path__ = pkgutil.extend_path(__path__, __name__)  # keeps the modules in a user's folder of this name importable
