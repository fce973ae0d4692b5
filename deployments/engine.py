"""`python -m deployments.engine`: the work pool's command."""

from deployments.runtime.engine import main

if __name__ == "__main__":
    main()
