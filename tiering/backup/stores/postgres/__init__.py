"""PostgreSQL's replication protocol, backup formats and programs."""
