"""`make compose`: the shipped Compose file on Docker Engine. Read `journey` first."""
