"""Set up Tiering on an existing database, and remove it again.

init.py inspects the database and drafts a policy file. install.py creates the tables and buckets that Tiering needs.
uninstall.py removes what was installed, after lifecycle/untier/ has moved all rows back.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
