"""Data quality checks ("checkpoints"), which validate rows against a Great Expectations suite before they are moved.

`plan.py` translates the common expectations into conditions and aggregates. `in_sql.py` evaluates these in one
PostgreSQL scan, and `in_arrow.py` evaluates them while rows are being copied. All other expectations run in Great
Expectations itself (`in_gx.py`). `report.py` combines the results, and `trial.py` rejects suites that cannot run.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
