"""Every kind of dataset, and every complete policy of the manual, through every deployment that its policy creates.

cases.py is the table of policies, and sources.py writes and reads each kind of dataset. steps.py says, for each flow,
how its deployments are run and what they must have done. project.py has the installation, which `tiering up` starts.
"""
