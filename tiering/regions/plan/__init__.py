"""Decision logic for failovers, replication status and bucket mirroring, without any I/O."""
