"""`python -m deployments.worker`: a container's worker with its fork server."""

from deployments.runtime.worker import main

if __name__ == "__main__":
    main()
