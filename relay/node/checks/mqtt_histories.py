"""Warns of the channel rules that weaken MQTT's QoS 1 and 2 in a cluster."""

from __future__ import annotations

from collections.abc import Iterator

from relay.config import Config, Listener
from relay.core.journal.journal import MEMORY_HISTORY_EFFECT, memory_history_patterns


def memory_history_warnings(config: Config) -> Iterator[str]:
    """Warn of ``memory`` histories if a listener is evidently meant for persistent MQTT sessions."""
    if config.cluster is None or config.cluster.alone:
        return
    patterns = memory_history_patterns(config.channels)
    if patterns and any(_is_meant_for_mqtt_sessions(listener) for listener in config.listeners):
        yield f"the history of {', '.join(patterns)} has kind: memory, {MEMORY_HISTORY_EFFECT}"


def _is_meant_for_mqtt_sessions(listener: Listener) -> bool:
    # ``relay init`` lists MQTT among several protocols, and the newer defaults give it settings. Neither is a
    # sign that the site uses it.
    if "mqtt" not in listener.protocols or not listener.mqtt.session_s_max:
        return False
    return set(listener.protocols) <= {"mqtt", "websocket"}
