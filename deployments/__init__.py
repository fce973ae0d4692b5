"""Runs the flows on Prefect: the policy file, the deployments, and the processes of `tiering up`.

Read `bringup` first. `apply` configures the Prefect server. `engine` is the work pool's command; it passes each flow
run to the fork server (`resident`, `forks`), which also runs the background `services`.
"""
