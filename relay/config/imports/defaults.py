"""Lists the limits that an imported configuration gets from relay's defaults, rather than from the original.

An import does not comment on the following limits, because few sites reach them. The originals have these defaults::

    last_values.bytes_max                   Mosquitto: no limit
    last_values.values_max                  Mosquitto: no limit
    limits.accepts_per_s_max                Cable, Centrifugo, Crossbar, due, Mosquitto, Teleport: no limit; Majula:
                                            max_connections_per_sec for links, and no limit for clients
    limits.channel_members_max              Cable, Centrifugo, Crossbar, due, Majula, Mosquitto: no limit
    limits.channels_max                     Cable, Centrifugo, Crossbar, due, Majula, Mosquitto: no limit
    limits.detached_sessions_max            Mosquitto: no limit
    limits.inflate_ratio_max                Teleport: no limit
    limits.info_bytes_max                   Centrifugo: no limit
    limits.memberships_max                  Cable: no limit
    limits.metadata_bytes_max               Cable, Centrifugo, Mosquitto: no limit; Teleport: the size that a frame
                                            allows
    limits.patterns_max                     Mosquitto: no limit
    limits.pending_bytes_max                Crossbar, due, Majula, Teleport: no limit
    limits.pending_pulls_max                Crossbar, due, Majula, Teleport: no limit
    limits.registrations_max                Majula: no limit
    listeners[].mqtt.in_flight_bytes_max    Mosquitto: no limit
    listeners[].mqtt.in_flight_max          Mosquitto: 20
    listeners[].mqtt.levels_max             Mosquitto: 200
    listeners[].mqtt.receive_max            Mosquitto: 20
    listeners[].mqtt.topic_aliases_max      Mosquitto: 10
    listeners[].mqtt.waiting_bytes_max      Mosquitto: no limit
    listeners[].mqtt.waiting_max            Mosquitto: 1000
    slow.queue_bytes_max                    Cable: 1024 packets; due: 1024 messages; Majula: 256 messages for a client;
                                            Mosquitto: 1000 messages; Teleport: to block the sender
    slow.stalled_s_max                      Cable, Crossbar, due, Majula, Mosquitto, Teleport: no limit; Centrifugo: a
                                            write timeout of 1 second
    stored_sessions.session_bytes_max       Mosquitto: 1000 messages
    stored_sessions.sessions_max            Mosquitto: no limit
    timing.handshake_timeout_s              due, Teleport: no limit; Mosquitto: 90 seconds
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from relay.config import Config
from relay.config.mqtt import Mqtt

CLIENT_VISIBLE: Final = {
    "limits": (
        "connections_max",
        "connections_per_address_max",
        "sessions_per_user_max",
        "subscriptions_max",
        "patterns_max",
        "channel_members_max",
        "frame_bytes_max",
        "frames_per_s_max",
        "bytes_per_s_max",
        "presence_list_max",
    ),
    "timing": ("handshake_timeout_s", "heartbeat_s"),
}
"""The settings, by section, whose defaults can reject or disconnect a client that worked with another server."""
UNLIMITED: Final = "no limit"
FRAME_BYTES_CEILING: Final = 2**31 - 1

# An importer's table has only the limits that a site is likely to reach. The module's docstring lists the others.
NO_CONNECTION_LIMITS: Final = {
    "limits.frame_bytes_max": UNLIMITED,
    "limits.connections_max": UNLIMITED,
    "limits.connections_per_address_max": UNLIMITED,
    "limits.sessions_per_user_max": UNLIMITED,
}


def differing_defaults(server: str, original: Mapping[str, object], converted: dict[str, Any]) -> Iterator[str]:
    """Yield a note with both values for each default of ``server`` that an import's result replaces with relay's.

    Args:
        original: The server's defaults, by the ``section.name`` of relay's corresponding setting.
    """
    defaults = Config()
    for setting, original_value in original.items():
        section, name = setting.split(".")
        if section == "mqtt":  # Each listener has its own.
            value = getattr(Mqtt(), name)
            parents = converted["listeners"]
        else:
            value = getattr(getattr(defaults, section), name)
            parents = [converted]

        is_set = all(name in parent.get(section, {}) for parent in parents)
        if not is_set and value != original_value:
            yield f"{setting}: relay's default of {value} applies; {server}'s default is {original_value}"
            if setting == "limits.frame_bytes_max":
                yield from _websocket_size_notes(converted)


def default_notes(converted: dict[str, Any], notes: Sequence[str] = ()) -> Iterator[str]:
    """Yield a note for each setting in ``CLIENT_VISIBLE`` that is left at its default and is not yet in ``notes``.

    This is for the importers of plugins, whose servers' defaults are unknown.
    """
    mentioned = {note.partition(":")[0] for note in notes}
    defaults = Config()
    for section, names in CLIENT_VISIBLE.items():
        for name in names:
            value = getattr(getattr(defaults, section), name)
            if value and name not in converted.get(section, {}) and f"{section}.{name}" not in mentioned:
                yield f"{section}.{name}: relay's default of {value} applies"


def align_size_limits(converted: dict[str, Any]) -> None:
    """Raise the node's and the WebSockets' limits on a message's size together, because the lower one applies.

    A listener that has its own limit keeps it. The limit on metadata is lowered if it would exceed that on a message.
    """
    listeners = _websocket_listeners(converted)
    default = Config().limits.frame_bytes_max
    largest = converted.get("limits", {}).get("frame_bytes_max")
    if largest is None:
        largest = max((listener.get("websocket", {}).get("message_bytes_max", 0) for listener in listeners), default=0)
    elif largest < Config().limits.metadata_bytes_max:
        converted["limits"].setdefault("metadata_bytes_max", largest)
    if largest <= default:
        return

    converted["limits"] = converted.get("limits", {}) | {"frame_bytes_max": min(largest, FRAME_BYTES_CEILING)}
    for listener in listeners:
        listener["websocket"] = {"message_bytes_max": largest} | listener.get("websocket", {})


def _websocket_listeners(converted: dict[str, Any]) -> list[dict[str, Any]]:
    return [listener for listener in converted["listeners"] if "websocket" in listener.get("protocols", ())]


def _websocket_size_notes(converted: dict[str, Any]) -> Iterator[str]:
    if _websocket_listeners(converted):
        yield "websocket.message_bytes_max: for larger messages, raise this too in each listener that has WebSockets"
