"""Legal holds, the records of erasures, and the audit trail. All of them outlive a restore."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
