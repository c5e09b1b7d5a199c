"""Recovers the WAMP options of a request from its message, for authorizers that were written for Crossbar.io.

An option that has its default value leaves no trace in the message, and is left out.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from relay.core.wamp.meta_objects import INVOKE
from relay.dialects.wamp.dealer import PROGRESS, SINGLE
from relay.wire import audience, kinds
from relay.wire.handshake import RegisterOptions
from relay.wire.message import Message

_SUFFIXES: Final = {
    audience.SESSION: "",
    audience.USER: "_authid",
    audience.ROLE: "_authrole",
}


def options_of(message: Message, deadline_s_max: float) -> dict[str, Any]:
    """Return the options of a WAMP client's request, apart from ``match``. A timeout is in seconds."""
    options: dict[str, Any] = {}
    if message.kind == kinds.PUBLISH:
        options = {"acknowledge": bool(message.seq), "retain": bool(message.flags & kinds.RETAINED)}
    elif message.kind == kinds.SUBSCRIBE and message.body:
        options = {"get_retained": msgspec.json.decode(message.body).get("retained")}
    elif message.kind == kinds.REGISTER:
        options = _register_options(message)
    elif message.kind == kinds.PULL:
        options = _call_options(message, deadline_s_max)

    options = {name: value for name, value in options.items() if value}
    if message.kind == kinds.PUBLISH:
        options |= _receiver_options(message)
    return options


def _receiver_options(message: Message) -> dict[str, Any]:
    options: dict[str, Any] = {} if message.flags & kinds.NO_ECHO else {"exclude_me": False}
    receivers: audience.Audience | None = message.get(kinds.AUDIENCE)
    for listed in () if receivers is None else receivers.lists:
        verb = "eligible" if listed.wanted else "exclude"
        options[verb + _SUFFIXES[listed.what]] = sorted(listed.values)
    return options


def _register_options(message: Message) -> dict[str, Any]:
    options: dict[str, Any] = {"force_reregister": message.get(kinds.TAKE_OVER)}
    if message.body:
        registration = msgspec.json.decode(message.body, type=RegisterOptions)
        invoke = INVOKE.get(registration.policy)
        options |= {"invoke": None if invoke == SINGLE else invoke, "concurrency": registration.concurrency}
    return options


def _call_options(message: Message, deadline_s_max: float) -> dict[str, Any]:
    options: dict[str, Any] = {"receive_progress": PROGRESS in message.get(kinds.METADATA, {})}
    deadline_ms = message.get(kinds.DEADLINE_MS, 0)
    if deadline_ms < int(deadline_s_max * 1000):
        seconds, rest_ms = divmod(deadline_ms, 1000)
        options["timeout"] = deadline_ms / 1000 if rest_ms else seconds
    return options
