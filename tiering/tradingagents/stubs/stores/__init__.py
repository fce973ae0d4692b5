"""Read and write the records of archived documents, both in MongoDB and in Tiering's metadata database."""
