"""Open a `.stack` directory of an earlier release.

secantusdb.py migrates the documents of releases before 0.3.0 to MongoDB, and first_backup.py backs the result up.
writers.py finds the programs that those releases ran, and leftovers.py names what else they left behind.
"""
