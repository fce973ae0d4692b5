"""Open what earlier releases have stored. Apart from the ledger's migrations, no other code knows their formats.

`readers/` converts what cannot be rewritten, such as a backup, a locked file or the user's policy file, each time it is
parsed. Any package may call a reader, once, at the point where it parses the format.

`steps/` converts once what can be rewritten, but is out of reach of a migration of the ledger. `definitions.py` infers
what the first releases did not save about a dataset.

`stack/` converts an old `.stack` directory before its servers start, and `adoption/` corrects wrongly adopted rows.
"""
