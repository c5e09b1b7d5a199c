"""What others see of a client: an info of its connection, and one of its subscription.

    relay's ``info``                          ``conn_info``    ``chan_info``
    {"n": 1}                                  {"n": 1}
    {"conn_info": {"n": 1}, "chan_info": 2}   {"n": 1}         2
"""

from __future__ import annotations

from typing import Any, Final

Json = dict[str, Any]
"""Any: as JSON has it."""

CONNECTION: Final = "conn_info"
CHANNEL: Final = "chan_info"


def info_of(connection: Any, channel: Any) -> Any:
    """Both as one value for the core: that of the connection alone stays as it is."""
    if channel is None:
        return connection
    return {CHANNEL: channel} if connection is None else {CONNECTION: connection, CHANNEL: channel}


def shown(user: str, client: str, info: Any = None) -> Json:
    """A client, as others see it."""
    said: Json = {"user": user, "client": client}
    if isinstance(info, dict) and CHANNEL in info and info.keys() <= {CONNECTION, CHANNEL}:
        return said | info
    if info is not None:
        said[CONNECTION] = info
    return said
