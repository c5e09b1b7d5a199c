"""Checks whether a new MQTT connection needs a persistent session.

In a node with several worker processes, worker 0 serves all persistent sessions. The other workers inspect the first
bytes of each connection, to decide whether to hand the connection to worker 0.
"""

from __future__ import annotations

from typing import Final

from relay.dialects.mqtt import codec
from relay.dialects.mqtt.codec import Reader
from relay.dialects.mqtt.codes import MqttProtocolError
from relay.dialects.mqtt.framing import PacketFramer
from relay.dialects.mqtt.packets import Connect, read

PEEK_BYTES_MAX: Final = 65_536
"""A CONNECT that is longer than this is assumed to need a persistent session."""


def needs_persistent_session(data: bytes) -> bool | None:
    """Return whether the connection needs a persistent session, or None if more data is needed to tell.

    A persistent session is needed if the client asks to resume an earlier session, or asks for its session to be kept
    after it disconnects.
    """
    framer = PacketFramer()
    framer.feed(data)
    try:
        bounds = framer.next(codec.LENGTH_MAX)
        if bounds is None:
            return True if len(data) > PEEK_BYTES_MAX else None
        first, start, end = bounds
        connect = read(first, Reader(data, start, end), 0)
    except MqttProtocolError:
        return False  # The protocol will report the error when it serves the connection.
    return isinstance(connect, Connect) and (not connect.clean or connect.properties.get(codec.SESSION_EXPIRY, 0) > 0)
