"""Unit tests of ``relay.compat.majula.protocol``."""
