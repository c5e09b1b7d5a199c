"""Runs a relay node inside another Twisted application. See ``docs/guides/embedding.md``."""

from relay.node.embedded import RelayService

__all__ = ["RelayService"]
