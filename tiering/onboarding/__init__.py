"""Start and stop tiering a database that already exists.

init.py inspects it and drafts a policy, install.py prepares the stores, and uninstall.py removes what was installed,
once lifecycle/untier/ has brought the units back.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
