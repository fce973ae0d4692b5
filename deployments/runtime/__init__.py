"""The long-running processes of an installation: how they are started, supervised and stopped.

Read bringup.py first, which implements `tiering up` and `tiering down`. In a container, worker.py starts the Prefect
worker instead.

A Prefect worker starts engine.py for each flow run. engine.py passes the run to the *fork server* (resident.py and
forks.py), a process that has already imported all libraries. The fork server also hosts the background services
(services.py). This `__init__.py` has no imports, because they would slow down the start of every run.

readiness.py waits until the processes that `tiering up` has started respond. supervisor.py restarts processes that die,
and systemd.py starts Tiering at boot. housekeeping.py rotates logs, and ends the runs that a crash left unfinished in
Prefect.
"""
