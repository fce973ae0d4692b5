"""Retention by tenant: the expiry deletes a tenant's rows from a unit once the whole unit is past its retention.

plan.py decides, search.py reads the lookup and the units, and expire.py runs both and calls `delete`.
"""
