"""Checks the ``tunnels`` section."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator

from relay.config.addresses import PORT_MAX
from relay.config.tunnels import Tunnels, port_range
from relay.errors import BadName
from relay.wire.names import check_pattern


def problems(tunnels: Tunnels) -> Iterator[str]:
    """Yield a message for each problem."""
    try:
        ipaddress.ip_address(tunnels.interface)
    except ValueError:
        yield f"tunnels.interface: expected an IP address such as 0.0.0.0, got {tunnels.interface!r}"

    quotas = {f"tunnels.quotas[{index}]": quota for index, quota in enumerate(tunnels.quotas)}
    for path, quota in {"tunnels.quota": tunnels.quota, **quotas}.items():
        for ports in quota.ports:
            numbers = port_range(ports)
            if not numbers or numbers[0] < 1 or numbers[-1] > PORT_MAX:
                yield f"{path}.ports: expected ports from 1 to {PORT_MAX}, the lower one first, got {ports}"

    for path, quota in quotas.items():
        if not quota.users and not quota.tokens:
            yield f"{path}: matches no client; set users or tokens"
        for user in quota.users:
            try:
                check_pattern(user)
            except BadName as error:
                yield f"{path}.users: {error}"
