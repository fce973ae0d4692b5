"""Entry point that runs the `tiering` command as `python -m tiering.cli`."""

from tiering.cli.main import main

main()
