"""Unit tests of ``relay.compat.centrifuge.protocol``."""
