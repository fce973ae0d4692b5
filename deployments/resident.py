"""`python -m deployments.resident`: the fork server."""

from deployments.runtime.resident import main

if __name__ == "__main__":
    raise SystemExit(main())
