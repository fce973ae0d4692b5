"""The suites that cut across packages. docs/internals/testing.md says what each of them is for."""
