"""What keeps an installation running when nobody watches it.

`supervisor` restarts the processes of `tiering up`, and `systemd` starts it at boot. `housekeeping` is the background
service that rotates logs (`logs`) and ends the runs that a crash left in Prefect (`lost_runs`).
"""
