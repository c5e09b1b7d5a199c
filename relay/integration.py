"""The classes with which a protocol plugin adds HTTP routes, checks, services and an importer to relay.

See ``docs/guides/custom-protocols.md``.
"""

from relay.compat.base import Integration
from relay.http.message import Response
from relay.http.request import Request
from relay.http.site import Route
from relay.node.service import NodeService, NodeServices

__all__ = ["Integration", "NodeService", "NodeServices", "Request", "Response", "Route"]
