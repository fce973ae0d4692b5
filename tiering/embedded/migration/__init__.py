"""Migrate an embedded database from SecantusDB, a MongoDB substitute that earlier releases ran, to real MongoDB."""
