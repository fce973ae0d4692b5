"""The sources of `tiering.settings`: the `.env` file, and Prefect's API and Secret blocks."""
