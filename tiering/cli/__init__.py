"""The `tiering` command: argument parsing and output only, with one module or folder per feature.

Start with commands.py, which lists the commands. output.py prints tables, JSON and errors.
"""
