"""Analyse and rewrite the syntax trees of SQL queries. These modules do not access any database."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
