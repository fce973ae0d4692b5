"""The history simulator: random sequences of operations on real servers, checked against a model after every step.

Read operations.py (what can happen), model.py (what must be true afterwards) and simulator.py (which joins the two).
restores.py has the rules for a row after a restore of some stores.
draw.py makes a history from a seed, shrink.py shortens one that fails, and kept.py has those that once failed.
The servers are in world.py and its two kinds, shared_world.py and regional_world.py. staging.py is another
database on the same buckets. flow_calls.py runs the Prefect flow in place of a command.
"""
