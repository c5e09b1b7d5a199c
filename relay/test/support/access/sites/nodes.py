"""Runs nodes with a site's settings, or with what their own importer makes of a Crossbar.io file."""

import json
import subprocess
import sys
import time
from typing import NamedTuple

import msgspec

from relay.config import Config
from relay.node.checks.guards.report import guard_problems
from relay.node.checks.guards.roles import unasked_authorizer_problems
from relay.node.checks.guests import check_guests
from relay.test.support.access.clients import HOST
from relay.test.support.access.model import REALMS
from relay.test.support.access.nodes import SETTINGS, Nodes, api_key
from relay.test.support.access.sites import crossbar
from relay.test.support.access.sites.application import (
    APPLICATION_URL,
    PUBLIC_KEY_FILE,
    SERVICE,
    SERVICE_USERS,
    SiteApplication,
    issuer_pem,
    log_in_service,
)
from relay.test.support.access.sites.logins import hash_of
from relay.test.support.access.sites.world import LISTENERS, PROCEDURES, TOKEN_USERS
from relay.test.support.faults.settable_clock import SteppedClock
from relay.test.support.polling import wait_until
from relay.util.ports import free_port

# Starting ``relay config import`` for each file would take longer than the rest of an example.
IMPORTER = """
import json, sys
from relay.compat.crossbar.importer import convert
for path in sys.stdin:
    print(json.dumps(convert(path.strip())[0]), flush=True)
"""
READ_KEYS = {realm: api_key(f"reading_{realm}") for realm in REALMS}
_OWN_KEYS = [
    *SETTINGS["api"]["keys"],
    *(
        {"name": f"reader-{realm}", "realm": realm, "role": "read", "hash": hash_of(key)}
        for realm, key in READ_KEYS.items()
    ),
]


def settings_with_addresses(site, ports):
    listeners = [{"name": name, "address": f"{HOST}:{ports[name]}", **each} for name, each in site["listeners"].items()]
    return site | {"listeners": listeners}


class Address(NamedTuple):
    """A listener, in the form in which clients take a node."""

    web: int


class SiteNodes(Nodes):
    """Nodes that have the listeners of a site beside those through which they are operated.

    Attributes:
        has_own_clock: Whether their clocks can be moved. In a cluster and on Redis, nodes adopt the shared time.
        has_plugin: Whether they run the plugin that connects in-process clients.
        plugin_caller: The client that calls this plugin's procedures.
    """

    def __init__(self, topology="one", python=sys.executable, has_plugin=True):
        super().__init__(SiteApplication(), topology, python)
        self.has_own_clock = topology in ("one", "workers")
        self.has_plugin = has_plugin
        self.plugin_caller = None
        self._python = python
        self._importer = None
        self._callers = {}
        self._clocks = [SteppedClock(node.folder) for node in self._nodes if self.has_own_clock]
        self._own_listeners = {node: node.config["listeners"] for node in self._nodes}
        for node in self._nodes:
            node.ports = {name: free_port() for name in LISTENERS}
            node.config |= {"limits": {"provider_grace_s": 0}, "log": {"level": "debug"}}
            node.config["handlers"] = {"export_metrics": False}  # Public metrics beside an application require this.
            if has_plugin:
                node.config["handlers"]["plugins"] = ["relay.test.support.access.sites.plugin:Puppeteer"]
            (node.folder / PUBLIC_KEY_FILE).write_text(issuer_pem("public_key_file"))

    def __iter__(self):
        return iter(self._nodes)

    def address(self, number, listener):
        return Address(self[number].ports[listener])

    def caller(self, realm):
        """Return a client that may call every procedure of a realm."""
        return self._callers[realm]

    def await_authorizer(self, realm, questions):
        """Wait until a realm's authorizer can have answered this many questions in a row. It answers calls in order."""
        for _ in range(questions + 1):
            self.caller(realm).call(PROCEDURES[0])

    def set_clock(self, ahead_s):
        self.application.ahead_s = ahead_s
        for clock in self._clocks:
            clock.set(ahead_s)

    def accepts(self, site):
        """Return whether the nodes would start with a site, whose guests or roles may be left unrestricted."""
        node = self[0]
        auth = site["auth"] | {"wamp": [*site["auth"].get("wamp", ()), *SERVICE_USERS]}
        listeners = [*self._own_listeners[node], *settings_with_addresses(site, node.ports)["listeners"]]
        config = msgspec.convert({"auth": auth, "listeners": listeners}, Config)
        return not [*check_guests(config), *guard_problems(config), *unasked_authorizer_problems(config, ())]

    def configure(self, site):
        site = json.loads(json.dumps(site).replace(APPLICATION_URL, self.application.url))
        for node in self._nodes:
            self._set(node, settings_with_addresses(site, node.ports))
        self._apply()

    def configure_from_crossbar(self, router):
        if self._importer is None:
            command = [self._python, "-I", "-c", IMPORTER]
            importer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            self._importer = self._cleanup.enter_context(importer)
        for node in self._nodes:
            path = node.folder / "crossbar.json"
            path.write_text(json.dumps(crossbar.file_of(router, node.ports)))
            print(path, file=self._importer.stdin, flush=True)
            self._set(node, json.loads(self._importer.stdout.readline()))
        self._apply()

    def _set(self, node, settings):
        auth = settings["auth"]
        api = settings.get("api", {})
        node.config |= {
            "auth": auth | {"wamp": [*auth.get("wamp", ()), *SERVICE_USERS], "expiry_warning_s": 0},
            "api": SETTINGS["api"] | api | {"keys": [*_OWN_KEYS, *api.get("keys", ())], "traced_per_s_max": 100_000},
            "listeners": [*self._own_listeners[node], *settings["listeners"]],
        }

    def _apply(self):
        if self._callers:
            self._reload()
            wait_until(self._are_all_listening, "the listeners to reopen", interval_s=0.002)
            return
        self._restart()
        self._log_in_callers()

    def reconnect_application(self):
        """Replace all of the application's sessions."""
        self.operate("session.end", user=SERVICE)
        for node in self._nodes:
            self.application.provide_procedures(node)
        self._log_in_callers()

    def _log_in_callers(self):
        self._callers = {realm: log_in_service(self[0], realm) for realm in REALMS}
        self.plugin_caller = log_in_service(self[0], "default")
        for client in (self.plugin_caller, *self._callers.values()):
            self._cleanup.callback(client.disconnect)

    def _are_all_listening(self):
        for node in self._nodes:
            for process in ({}, {"node": "2"})[: node.config.get("workers", 1)]:
                listeners = self.operate("listener.list", via=node, **process)["listeners"]
                if sum(listener["state"] == "listening" for listener in listeners) != len(node.config["listeners"]):
                    return False
        return True

    def log_out(self, realm, user):
        issuer_time_us = round((time.time() + self.application.ahead_s) * 1e6)
        self.operate("token.revoke", realm, user=user, issuer_time_us=issuer_time_us)

    def end_sessions(self):
        """End all sessions, including stored ones, except those of the application."""
        for method in ("static", "jwt", "own", "http", "accounts", "procedure", "anonymous"):
            self.operate("session.end", method=method)
        for user in TOKEN_USERS:  # Their issuer may have the same name as the service's method.
            self.operate("session.end", user=user)
