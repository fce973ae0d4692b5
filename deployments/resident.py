"""The entry point `python -m deployments.resident`, which starts the fork server.

The fork server imports Tiering's code once and then forks a process for each flow run, so that runs start quickly.
"""

from deployments.runtime.resident import main

if __name__ == "__main__":
    raise SystemExit(main())
