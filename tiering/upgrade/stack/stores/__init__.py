"""Access to the MongoDB and SecantusDB servers of an earlier release."""
