"""The SQL statements and MongoDB commands that a repair runs on the restored backup and on production."""
