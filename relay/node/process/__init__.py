"""Process-wide concerns: the main service, signals, log output and privileges."""
