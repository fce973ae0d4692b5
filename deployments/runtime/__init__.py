"""The processes of an installation: start-up, the worker, the fork server, and what keeps them running.

Read `bringup` first, which is `tiering up` and `down`. In a container, `worker` starts the worker instead. `engine` is
the work pool's command; it passes each flow run to the fork server (`resident`, `forks`), which also runs the
background `services`. Every run imports this file, so it imports nothing.

`supervisor` restarts the processes of `tiering up`, and `systemd` starts it at boot. `housekeeping` is the background
service that rotates logs (`logs`) and ends the runs that a crash left in Prefect (`lost_runs`).
"""
