"""What the vault held at an earlier time, for drills. Read `vault.py` first."""
