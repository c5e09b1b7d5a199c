"""Mutation testing of the modules that decide access. Run it with ``bin/mutate``."""
