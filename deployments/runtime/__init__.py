"""The processes of an installation: start-up, the worker, the fork server, and what keeps them running.

Read `bringup` first, which is `tiering up` and `down`. In a container, `worker` starts the worker instead. `engine` is
the work pool's command; it passes each flow run to the fork server (`resident`, `forks`), which also runs the
background `services`. Every run imports this file, so it imports nothing.

`readiness` waits for what `tiering up` has started, `supervisor` restarts it, and `systemd` starts it at boot. The
service `housekeeping` rotates logs (`logs`) and ends the runs that a crash left in Prefect (`lost_runs`).
"""
