"""What several test packages and the benchmarks share: builders, waits, `servers` and `setups`. No tests."""
