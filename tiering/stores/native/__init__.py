"""Support for numba kernels: compilation, raw memory access and hashing."""
