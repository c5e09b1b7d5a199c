"""Sample protocol messages that the unit tests and the fuzzers share."""
