"""Benchmarks beside peers and earlier releases. `make bench` runs `__main__`, which lists them."""
