"""What the first bytes of an MQTT connection say of its session, before anybody serves it."""

from __future__ import annotations

from typing import Final

from relay.dialects.mqtt import codec
from relay.dialects.mqtt.codec import Reader
from relay.dialects.mqtt.codes import MqttProtocolError
from relay.dialects.mqtt.framing import PacketFramer
from relay.dialects.mqtt.packets import Connect, read

LOOKED_AT_MAX: Final = 65_536
"""Of a longer CONNECT it is taken for granted."""


def outlives(data: bytes) -> bool | None:
    """Whether the session is to outlive its connection, or was there before; None: more has to come."""
    frames = PacketFramer()
    frames.feed(data)
    try:
        found = frames.next(codec.LENGTH_MAX)
        if found is None:
            return True if len(data) > LOOKED_AT_MAX else None
        first, start, end = found
        connect = read(first, Reader(data, start, end), 0)
    except MqttProtocolError:
        return False  # who serves it says what is wrong
    return isinstance(connect, Connect) and (
        not connect.clean or connect.properties.get(codec.SESSION_EXPIRY, 0) > 0
    )
