"""A run of moves, defined once for the flows, `tasks.public` and `tiering run`.

run.py decides what is prepared, planned, moved and reported, and in which order. It does no I/O itself, but calls a
`RunSteps`: in_place.py runs each step in this process, and tasks/run_steps.py runs it as a Prefect task.
"""
