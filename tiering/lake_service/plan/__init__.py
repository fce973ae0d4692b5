"""The protocol, the statements and the login, without I/O."""
