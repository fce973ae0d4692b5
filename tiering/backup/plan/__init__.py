"""Pure decisions without I/O: recovery targets, retention, and validation of the heartbeat."""
