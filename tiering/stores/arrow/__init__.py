"""Arrow types and buffers, and validation of untrusted Arrow and Parquet data."""
