"""The entry point `python -m deployments.engine`, which a Prefect worker runs to execute one flow run."""

from deployments.runtime.engine import main

if __name__ == "__main__":
    main()
