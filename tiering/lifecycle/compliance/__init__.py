"""Legal holds, records of personal data erasures, and the audit trail, all of which must survive a database restore."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
