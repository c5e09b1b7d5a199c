"""The known gates (gateways) and nodes in a cluster of the "due" framework, and the outgoing link to each."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from twisted.internet.interfaces import IStreamClientEndpoint

from relay.compat.due.links import DueLinkFactory, OutgoingLink
from relay.compat.due.protocol.instances import Instance
from relay.compat.due.protocol.link import Request
from relay.errors import NoReceiver, RelayError


class Peers:
    """Sends requests to due instances by ID.

    Attributes:
        instances: The instances, by ID.

    Args:
        endpoint: Returns the client endpoint for a host and port.
    """

    def __init__(self, links: DueLinkFactory, endpoint: Callable[[str, int], IStreamClientEndpoint]) -> None:
        self.links = links
        self.instances: dict[str, Instance] = {}
        self._endpoint = endpoint
        self._outgoing: dict[str, OutgoingLink] = {}

    def update(self, instances: Iterable[Instance]) -> bool:
        """Replace the known instances, closing obsolete links. Return whether anything changed."""
        previous = self.instances
        self.instances = {instance.id: instance for instance in instances}
        for id_ in list(self._outgoing):
            if id_ not in self.instances or self.instances[id_].endpoint != previous[id_].endpoint:
                self._outgoing.pop(id_).close()
        return previous != self.instances

    def send(self, id_: str, request: Request) -> None:
        """Send a request to an instance. Raise ``RelayError`` if it is unknown, unreachable or congested."""
        outgoing = self._outgoing.get(id_)
        if outgoing is None:
            if id_ not in self.instances:
                raise NoReceiver(f"{id_!r} is neither in due_cluster.peers nor in the registry")
            host, port = self.instances[id_].address
            outgoing = self._outgoing[id_] = OutgoingLink(self.links, id_, self._endpoint(host, port))
        outgoing.send(request)

    def try_send(self, id_: str, request: Request) -> bool:
        """Send a request, but log a failure and return False instead of raising."""
        try:
            self.send(id_, request)
        except RelayError as error:
            self.links.warn(f"unsent {id_}", f"a frame is lost: {error}")
            return False
        return True
