"""The entry point `python -m deployments.worker`, which runs a Prefect worker in a container."""

from deployments.runtime.worker import main

if __name__ == "__main__":
    main()
