"""The policy file: parsing and validation, calendar arithmetic, and the data quality rules. No I/O.

Start with parser.py. Sections with rules of their own have a module each, built on reader.py.
"""
