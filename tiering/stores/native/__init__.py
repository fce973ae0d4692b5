"""Helpers for functions that are compiled with Numba: cached compilation, raw memory access and hashing."""
