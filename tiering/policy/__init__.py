"""Parse and validate the policy file (policies.yaml) and its data quality rules. Nothing in this package does I/O.

Start with parser.py. Sections with rules of their own have a module each, built on reader.py.
"""
