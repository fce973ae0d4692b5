"""Keep the documents of another application's MongoDB byte for byte, in the ordinary table dataset `originals`.

Start with plan.py and store.py. mirror.py keeps the store up to date with a server, and restore.py rebuilds a server
from it. Nothing here knows the application. See docs/decisions/0061-originals.md.
"""
