"""The entry point `python -m deployments.resident`. It starts the process that preloads the code and forks each flow
run.
"""

from deployments.runtime.resident import main

if __name__ == "__main__":
    raise SystemExit(main())
