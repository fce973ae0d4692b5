"""Collect the facts that the pure planner in plan/ needs: where each unit is, and how often it is read."""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
