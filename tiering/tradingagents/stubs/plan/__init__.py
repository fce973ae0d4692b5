"""Manifests, and the comparison of stubs with their markers."""
