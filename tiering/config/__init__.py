"""The sources of `tiering.settings`: the `.env` file, Prefect's API and Secret blocks, and the shipped policy."""
