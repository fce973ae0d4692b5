"""The end of a unit's retention: EXPIRE, and the warnings and the longer trash that guard against a mistake."""
