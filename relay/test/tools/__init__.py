"""The test runner, and generators of test data and documentation."""
