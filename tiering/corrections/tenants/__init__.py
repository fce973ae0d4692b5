"""Apply a separate retention period to each tenant of a shared table, such as 30 days for customers on a free plan.

A tenant's rows are deleted from a time range once that whole time range is older than the tenant's retention. plan.py
decides which rows are due, search.py reads the tenants and their rows, and expire.py runs the delete.
"""
