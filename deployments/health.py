"""The entry point `python -m deployments.health`, which is the readiness probe of Tiering's containers."""

from deployments.runtime.health import main

if __name__ == "__main__":
    raise SystemExit(main())
