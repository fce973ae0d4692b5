"""`tiering rebuild`, which recreates a whole installation on embedded servers from only the backups and their key.

Read `run.py` first. `survey.py` inspects the backups and this machine, `plan.py` decides what is restored to which
time, and `configuration.py` restores the policy file, `.env` and the passwords.
"""
