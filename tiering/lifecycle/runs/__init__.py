"""Prepare, plan and execute all due moves. The Prefect flows, `tasks.public` and `tiering run` share this code.

run.py decides what happens in which order, but does no I/O. It calls an implementation of `RunSteps`: in_place.py runs
each step in this process, and tasks/run_steps.py runs each step as a Prefect task.
"""
