"""The parts of the lake service that need no I/O: protocol messages, statement parsing and SCRAM authentication.

The lake service is the server through which PostgreSQL reads the Parquet files on S3.
"""
