"""`make scale`: the lifecycle on a large database with a replica, a writer and a distant object store.

`operations` lists what runs, on the rows of `tables` and the servers of `installation`. `meter` measures each one,
`verdicts` compares it with the targets, and `campaign` has the order.
docs/reference/performance.md#sizing explains the figures.
"""
