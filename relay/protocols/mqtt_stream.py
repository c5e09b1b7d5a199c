"""Passes the input of MQTT connections over TCP, TLS and Unix sockets to the C fast path.

This module is not imported until the first MQTT client connects, so that nodes without MQTT clients do not load the
MQTT adapter.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay.core.fastpath import extension
from relay.core.sessions.admission import ConnectionAdmission
from relay.dialects.inflight import InflightWindow
from relay.dialects.mqtt.inbound import CHANNELS_BY_TOPIC, InboundPublishes
from relay.dialects.mqtt.outbound import OutboundPublishes
from relay.dialects.mqtt.payload import encoded_topic
from relay.dialects.mqtt.protocol import MqttProtocol
from relay.dialects.mqtt.session_state import MqttSessionState
from relay.dialects.mqtt.subscriptions import DeliveryOptions, Subscriptions
from relay.protocols.dialect_output import StreamOutput
from relay.protocols.stream import DialectStreamProtocol

if TYPE_CHECKING:
    from relay.protocols.listener_context import ListenerContext
    from relay.protocols.peer import Peer


class MqttStreamProtocol(DialectStreamProtocol):
    """Lets the C fast path handle as many packets of each read as it can, and passes the rest to ``MqttProtocol``."""

    __slots__ = ("_fast_path", "_framer", "_missing", "_size_max")

    def __init__(self, listener_context: ListenerContext, peer: Peer, dialect: MqttProtocol) -> None:
        super().__init__(listener_context, peer, dialect)
        gate = listener_context.gate
        self._fast_path = gate.fast_path if isinstance(gate, ConnectionAdmission) else None
        self._framer = dialect.framer
        # These attributes duplicate the adapter's state, because reading the originals would cause several CPU cache
        # misses for each packet.
        self._missing = 0
        self._size_max = 0
        """The largest packet that the fast path may handle, or 0 if the fast path cannot be used for the next read."""

    def dataReceived(self, data: bytes) -> None:
        if len(data) > self.turn.direct_bytes_max and self.turn.take_input(self, data, self.dataReceived):
            return

        # The fast path starts at a packet boundary, so first complete the packet that the last read ended in.
        while 0 < self._missing < len(data):
            packet_end = data[: self._missing]
            data = data[self._missing :]
            self._receive_in_python(packet_end)
            if self.turn.is_interrupted:
                self.turn.postpone(self.dataReceived, data)
                return

        if self._size_max and self.connection is not None:
            try:
                consumed = extension.run_mqtt(self._fast_path, self.connection, data, self._size_max)
            except Exception:  # noqa: BLE001 - a bug must not reach the reactor
                self.close_after_bug()
                return
            if consumed == len(data):
                return
            data = data[consumed:]
            if consumed and self.turn.end_if_over(self):
                self.turn.postpone(self.dataReceived, data)
                return
        self._receive_in_python(data)

    def _receive_in_python(self, data: bytes) -> None:
        super().dataReceived(data)
        if self.turn.is_interrupted:
            self.turn.postpone(self._copy_framer_state)
        else:
            self._copy_framer_state()

    def _copy_framer_state(self) -> None:
        can_use_fast_path = self._fast_path is not None and not self.peer.ended
        framer = self._framer
        self._missing = framer.missing if can_use_fast_path and framer.pieces else 0
        size_max = min(self.dialect.frame_bytes_max, framer.payload_bytes_max)
        self._size_max = size_max if can_use_fast_path and not framer.pieces else 0


if extension.prepare_mqtt is not None:
    extension.prepare_mqtt(
        {
            cls.__name__: cls
            for cls in (
                StreamOutput,
                MqttProtocol,
                InboundPublishes,
                OutboundPublishes,
                MqttSessionState,
                InflightWindow,
                Subscriptions,
                DeliveryOptions,
            )
        },
        CHANNELS_BY_TOPIC,
        encoded_topic,
    )
