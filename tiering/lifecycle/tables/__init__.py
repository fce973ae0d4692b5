"""The transitions of PostgreSQL tables. Each module has one function per step of a move."""
