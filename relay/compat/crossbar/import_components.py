"""Converts Crossbar's components to ``components`` entries, or explains how to start them and gives them a login."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Final

import msgspec

from relay.compat.crossbar.import_logins import Logins
from relay.compat.crossbar.import_roles import ImportedRole, Realms
from relay.compat.crossbar.import_source import Section, resolve_path
from relay.compat.crossbar.import_transports import CONVENTIONS, WAMP_CONVENTIONS
from relay.config.imports.source_file import Json

LISTENER: Final = "components"
FIRST_PORT: Final = 8099
JOIN_WAIT_S: Final = 10
"""Crossbar starts a component when the previous one's ``onJoin`` has ended, but some never end."""
RUNNER: Final = ("python", "-m", "relay.compat.crossbar.component")


class ComponentImporter:
    """Adds a note with a command for each component. ``listeners`` are those that the transports have become.

    Attributes:
        entries: With ``run_components``, the ``components`` setting for the router's classes, which need no command.
    """

    def __init__(
        self, directory: Path, realms: Realms, logins: Logins, listeners: list[Json], run_components: bool = False
    ) -> None:
        self.entries: list[Json] = []
        self._run_components = run_components
        self._directory = directory
        self._realms = realms
        self._logins = logins
        self._user_count = 0
        used_numbers = {number for listener in listeners for number in re.findall(r"\d+", listener["address"])}
        self._port = FIRST_PORT
        while str(self._port) in used_numbers:
            self._port += 1

    def listeners(self) -> list[Json]:
        """Return the listener for the router's components, if there are any."""
        if not self._user_count:
            return []
        listener = {
            "name": LISTENER,
            "address": f"tcp:{self._port}:interface=127.0.0.1",
            "protocols": ["websocket", "wamp"],
            "websocket": {"native": False},
            "anonymous": {"access": "off"},
            "wamp": {"realms": list(self._realms.names), "methods": ["wampcra"], **WAMP_CONVENTIONS},
        }
        return [listener]

    def add_router_components(self, worker: Section) -> None:
        """Give each component of a router an entry, or else a user with its role."""
        for component in worker.items("components"):
            role = self._realms.find(component.require("realm"), component.take("role", "anonymous"))
            if role is None:
                component.note("gets no login, because its realm lacks its role")
                continue
            if component.original.get("type") == "class":
                if self._run_components:
                    self._add_entry(worker, component, role)
                    continue
                component.note("can run inside the node instead; import with --run-components")

            self._user_count += 1
            user = f"component-{self._user_count}"
            variable = f"COMPONENT_{self._user_count}_SECRET"
            self._logins.add_component_user(user, role, variable, LISTENER)
            url = f"ws://127.0.0.1:{self._port}/ws"
            component.note(f"logs in by wampcra as {user}; set {variable} to a random secret for it and for the node")
            login = ["--authid", user, "--secret-env", variable]
            self._describe(worker, component, ["--url", url, "--realm", role.realm, *login])

    def add_container(self, worker: Section) -> None:
        """Describe the components of a container, which are ordinary clients and log in as before."""
        for component in worker.items("components"):
            url = component.section("transport").take("url", "") or "URL"
            self._describe(worker, component, ["--url", url, "--realm", component.take("realm", "") or "REALM"])

    def add_guest(self, worker: Section) -> None:
        """Describe a program that Crossbar starts."""
        command = [worker.require("executable"), *worker.take("arguments", [], list[str])]
        directory = resolve_path(self._directory, worker.section("options").take("workdir", "."))
        worker.note(f"start it yourself in {directory}, with its environment: {shlex.join(command)}")

    def _add_entry(self, worker: Section, component: Section, role: ImportedRole) -> None:
        role.is_assigned = role.has_component = True
        entry: Json = {"classname": component.require("classname"), "realm": role.realm, "role": role.name}
        entry["conventions"] = CONVENTIONS
        entry["join_wait_s"] = JOIN_WAIT_S
        # Crossbar adds its directory to the settings of every component in a router.
        entry["extra"] = {**component.take("extra", {}), "cbdir": str(self._directory)}
        paths = self._python_path(worker)
        if paths:
            entry["directory"] = paths[0]
        if paths[1:]:
            component.note(f"add to the node's PYTHONPATH: {', '.join(paths[1:])}")
        if "references" in component:
            component.note("relay has no connections to refer to", "references")
        self.entries.append(entry)

    def _python_path(self, worker: Section) -> list[str]:
        options = Section(worker.original.get("options", {}), f"{worker.key}.options", worker.notes)
        paths: list[str] = options.take("pythonpath", [], list[str])
        return [resolve_path(self._directory, path) for path in paths]

    def _describe(self, worker: Section, component: Section, connection: list[str]) -> None:
        if component.take("type", "") != "class":
            component.note(f"is not a class, so run it with a script of your own: {shlex.join(connection)}")
            return

        command = [*RUNNER, component.require("classname"), *connection]
        for path in self._python_path(worker):
            command += ["--path", path]
        extra: Json = component.take("extra", {})
        if extra:
            command += ["--extra", msgspec.json.encode(extra).decode()]
        component.note(f"start it yourself: {shlex.join(command)}")
