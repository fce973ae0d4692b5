"""Derive Prefect deployments from the policy file, and deploy Tiering's flows to a Prefect server.

The package also contains the shipped policy file, schemas and data quality suites.

Read `apply` first. It deploys to a Prefect server: `changes` plans that, and `ownership` says what is ours there.
`runtime` has the processes that run the flows. `bringup`, `engine`, `resident` and `worker` are only its `python -m`
entry points. Manifests and work pools contain these names, and processes are recognised by them.
"""

import pkgutil

__path__ = pkgutil.extend_path(__path__, __name__)  # keeps the modules in a user's folder of this name importable
