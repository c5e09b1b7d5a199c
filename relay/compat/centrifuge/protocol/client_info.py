"""Maps the client information of the Centrifuge protocol to relay's presence ``info`` value.

Centrifuge describes a subscriber with two values: ``conn_info`` for its connection, and ``chan_info`` for one channel.
relay stores both in a single value:

    relay's ``info``                          ``conn_info``    ``chan_info``
    {"n": 1}                                  {"n": 1}
    {"conn_info": {"n": 1}, "chan_info": 2}   {"n": 1}         2

A publication carries the subscription's value, or else the connection's, in the metadata ``centrifuge.info``, if that
fits in ``limits.metadata_bytes_max``. That metadata is removed from the publications of other protocols' clients. The
member info that they choose is marked as ``unverified``, and left out for Centrifuge clients and the server API.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from relay.wire.contracts import PUBLISHER_INFO

Json = dict[str, Any]
"""A JSON object."""

CONNECTION: Final = "conn_info"
CHANNEL: Final = "chan_info"


def combine_info(connection: Any, channel: Any) -> Any:
    """Combine connection and channel info into one value. Connection info on its own is returned unchanged."""
    if channel is None:
        return connection
    if connection is None:
        return {CHANNEL: channel}
    return {CONNECTION: connection, CHANNEL: channel}


def client_info_of(user: str, client: str, info: Any = None) -> Json:
    """Build the client info object that other subscribers see."""
    document: Json = {"user": user, "client": client}
    if isinstance(info, dict) and CHANNEL in info and info.keys() <= {CONNECTION, CHANNEL}:
        return document | info
    if info is not None:
        document[CONNECTION] = info
    return document


def publisher_info(metadata: dict[str, str] | None) -> Any:
    """Return the publisher's info from a publication's metadata, or None if it is absent or malformed."""
    if not metadata or PUBLISHER_INFO not in metadata:
        return None
    try:
        return msgspec.json.decode(metadata[PUBLISHER_INFO])
    except msgspec.DecodeError, RecursionError:
        return None  # Not only Centrifuge clients can set this metadata.
