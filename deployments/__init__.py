"""Runs the flows on Prefect: the policy file, the deployments, and the processes of `tiering up`.

Read `bringup` first. `apply` deploys to a Prefect server: `changes` plans that, and `ownership` says what is ours
there. `engine` is the work pool's command; it passes each flow run to the fork server (`resident`, `forks`), which
also runs the background `services`. `runtime` has the supervisor and the repairs after a crash.
"""
