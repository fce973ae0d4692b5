"""The long-running processes of an installation: how they are started, supervised and stopped.

Read bringup.py first, which implements `tiering up` and `tiering down`. In a container, worker.py starts the Prefect
worker instead.

A worker runs engine.py for each flow run. That passes the run to the *fork server* (resident.py and forks.py), a
process that has already imported all libraries. The fork server also hosts the background services (services.py). Every
run imports this file, so it imports nothing.

readiness.py waits for what `tiering up` has started, supervisor.py restarts it, and systemd.py starts it at boot.
housekeeping.py rotates logs, and ends the runs that a crash left unfinished in Prefect.
"""
