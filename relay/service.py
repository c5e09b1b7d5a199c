"""Runs a relay node inside another Twisted application. See ``docs/guides/embedding.md``."""

from relay.node.embedded import RelayService
from relay.node.portal import IIdentity, PortalAuthenticator

__all__ = ["IIdentity", "PortalAuthenticator", "RelayService"]
