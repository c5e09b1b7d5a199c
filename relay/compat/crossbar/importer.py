"""Converts the configuration of Crossbar.io, for ``relay config import crossbar``.

Whatever cannot be converted is left out or closed, so that even an incomplete result gives nobody more access.

The import then exits with an error, unless the only losses are long-polling, or paths of the types ``nodeinfo``,
``json``, ``redirect``, ``archive`` and ``schemadoc``.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from relay.compat.crossbar.import_components import ComponentImporter
from relay.compat.crossbar.import_logins import Logins
from relay.compat.crossbar.import_roles import Realms
from relay.compat.crossbar.import_source import Section
from relay.compat.crossbar.import_transports import TransportImporter
from relay.config.imports.defaults import (
    NO_CONNECTION_LIMITS,
    UNLIMITED,
    align_size_limits,
    differing_defaults,
)
from relay.config.imports.go_syntax import read_go_file
from relay.config.imports.source_file import Json
from relay.config.limits import Limits
from relay.errors import ConfigError

_ORIGINAL_DEFAULTS: Final = {
    **NO_CONNECTION_LIMITS,
    "limits.subscriptions_max": UNLIMITED,
    "limits.deadline_s_max": UNLIMITED,  # This is the deadline of a WAMP call that sets none.
}


def convert(path: str, run_components: bool = False) -> tuple[Json, list[str]]:
    """Return the relay configuration and notes on what was not converted. Raises ``ConfigError``.

    With ``run_components``, the classes that ran inside the router run inside the node.
    """
    tree = read_go_file(path, is_typed=False)
    notes: list[str] = []
    try:
        settings = _convert_node(Section(tree, "", notes), Path(path).resolve().parent, run_components)
    except ConfigError as error:
        raise ConfigError("\n".join([f"{path}: {error}", *notes])) from None
    align_size_limits(settings)
    notes += differing_defaults("Crossbar", _ORIGINAL_DEFAULTS, settings)
    notes.append("the messages that still differ from Crossbar's are listed in docs/reference/crossbar-differences.md")
    return settings, list(dict.fromkeys(notes))


def _convert_node(node: Section, directory: Path, run_components: bool) -> Json:
    if node.take("version", 1) != 2:
        raise ConfigError("version: only the format 2 can be converted; run `crossbar upgrade` first")
    node.take("controller", {})  # It concerns Crossbar's own processes.
    workers = [(worker.require("type"), worker) for worker in node.items("workers")]
    node.finish()
    router = next((worker for kind, worker in workers if kind == "router"), None)
    if router is None:
        raise ConfigError("workers: there is no router to convert")

    realms = Realms(router.items("realms"))
    logins = Logins(realms)
    listeners, message_bytes_max = _convert_transports(router, directory, realms, logins)
    components = ComponentImporter(directory, realms, logins, listeners, run_components)
    components.add_router_components(router)
    router.take("options", {})
    router.finish("connections", "manhole")

    for kind, worker in workers:
        if kind == "container":
            components.add_container(worker)
        elif kind == "guest":
            components.add_guest(worker)
        elif kind == "router" and worker is not router:
            worker.refuse("only the first router is converted; import this one from a file of its own")
        elif kind != "router":
            worker.refuse(f"a worker of the type {kind!r} is not converted")

    settings: Json = {"listeners": [*listeners, *components.listeners()], "auth": logins.setting()}
    if not settings["listeners"]:
        raise ConfigError(f"{router.key}.transports: none can be converted")
    # Crossbar gives no meaning to %, * or $ in a URI. Even a listener without WAMP has a say in how the node's rules,
    # authorizers and components spell those.
    for listener in settings["listeners"]:
        listener.setdefault("wamp", {})["uris"] = "escaped"
    if message_bytes_max > Limits().frame_bytes_max:
        settings["limits"] = {"frame_bytes_max": message_bytes_max}
    if components.entries:
        settings["components"] = components.entries
        settings["handlers"] = {"working_directory": str(directory)}  # Crossbar runs them in its node directory.
    if realms.channels:
        settings["channels"] = realms.channels
    return settings


def _convert_transports(router: Section, directory: Path, realms: Realms, logins: Logins) -> tuple[list[Json], int]:
    """Return the listeners, and the largest ``max_message_size`` that any of them had."""
    listeners = []
    message_bytes_max = 0
    for number, transport in enumerate(router.items("transports"), 1):
        importer = TransportImporter(f"transport-{number}", directory, realms, logins)
        listener = importer.convert(transport)
        if listener is not None:
            listeners.append(listener)
            message_bytes_max = max(message_bytes_max, importer.message_bytes_max)
    return listeners, message_bytes_max
