"""Names the tunnels whose clients have not chosen a name.

A tunnel with a fixed port or host gets a name that depends only on that address and on its user. A restarted client
therefore takes its tunnel over on any node, as it would with a name of its own.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from relay.errors import BadName
from relay.wire.tunnels.messages import TunnelRequest

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

NAME_BYTES: Final = 5
"""The number of bytes in a random name, which is enough to make the name unguessable."""
DERIVED_NAME: Final = re.compile(r"at-(?P<address>[0-9a-f]{12})-[0-9a-f]{12}")


def tunnel_name(session: Session, request: TunnelRequest, random_bytes: Callable[[int], bytes]) -> str:
    """Return the requested name or the default one.

    Raises:
        BadName: If the requested name is the default for another address. Taking it would lock that address's user out.
    """
    address_digest = _digest(request.kind, str(request.port), request.host, request.path.rstrip("/"))
    if request.name:
        derived = DERIVED_NAME.fullmatch(request.name)
        if derived is not None and derived["address"] != address_digest:
            raise BadName(f"the name {request.name} is reserved for a tunnel with another port or host; choose another")
        return request.name

    if not request.port and not request.host:
        return random_bytes(NAME_BYTES).hex()
    client_host = "" if session.peer is None else session.peer.address
    owner = session.user or session.identity.token_id or client_host
    return f"at-{address_digest}-{_digest(session.identity.realm, owner)}"


def _digest(*parts: str) -> str:
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:12]
