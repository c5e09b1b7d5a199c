"""Runs nodes with a model's configuration, and operates them through their files and the HTTP API."""

import contextlib
import hashlib
import http.client
import itertools
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from relay.test.support import batch_plugin
from relay.test.support.access import read_guards
from relay.test.support.access.application import HOOK_SECRET, SERVICE, Application, password_of, token_key
from relay.test.support.access.clients import HOST
from relay.test.support.access.model import CHANNELS, PROCEDURE_ROLE, REALMS, STATIC_USER
from relay.test.support.access.own_files import published_directory
from relay.test.support.polling import TIMEOUT_S, wait_until
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, merged, twistd_command
from relay.test.support.servers.redis_process import RedisProcess
from relay.util.ports import free_port

TOPOLOGIES = ("one", "workers", "cluster", "redis")
SERVICE_PERMISSIONS = {action: ["**"] for action in ("publish", "subscribe", "call", "register")}
BUDGETS = {"ample": {}, "empty": {"bytes_per_hour_max": 1}}
AUTHENTICATORS = ("static", "jwt", "http", "procedure", "anonymous")


def _hash(secret):
    return f"sha256${hashlib.sha256(secret.encode()).hexdigest()}"


def last_value(realm):
    """Return the text that is published to every channel, and retained, each time the nodes have started."""
    return f"last-{realm}"


def api_key(realm):
    return f"relay_key_for_{realm or 'all'}"


SETTINGS = {
    "api": {
        "keys": [
            {"name": realm or "all", "realm": realm, "role": "admin", "hash": _hash(api_key(realm))}
            for realm in ("", *REALMS)
        ],
        "nodes_timeout_s": TIMEOUT_S,
    },
    "majula": {"node": "relay"},
    "channels": [{"pattern": "**", "history": {"messages_max": 2}}],
    # No timer may end a session while a busy machine keeps the test waiting.
    "timing": {"heartbeat_s": 3600, "resume_window_s": 3600, "handshake_timeout_s": 600, "drain_s": 0, "handover_s": 0},
}


def auth_settings(model, url):
    """Return the ``auth`` section for a model, whose application is at ``url``."""
    configuration = model.configuration
    guest = configuration.permissions["guest"]
    entries = {
        "static": {"name": STATIC_USER, "password_scrypt": _hash(password_of(STATIC_USER, configuration.password))},
        "jwt": {
            "algorithms": ["HS256"],
            "secret": token_key(configuration.key),
            "role_claim": model.policy.role_claim,
            "guest_permissions": guest if configuration.guest_tokens else None,
        },
        "http": {"url": f"{url}/login", "cookies": ["sessionid"], "timeout_s": TIMEOUT_S, "guest_permissions": guest},
    }
    if configuration.require_expiry is not None:
        entries["jwt"]["require_expiry"] = configuration.require_expiry
    for name, entry in entries.items():
        if configuration.permissions[name] is not None:
            entry["permissions"] = configuration.permissions[name]
        if name in model.policy.roles:
            entry["authrole"] = model.policy.roles[name]
    settings = {
        "order": configuration.order,
        **{name: [entry] for name, entry in entries.items() if name in configuration.order},
        "anonymous": {"permissions": guest},
        "wamp": [{"name": SERVICE.user, "secret": SERVICE.password, "permissions": SERVICE_PERMISSIONS}],
        "procedures": {
            "authenticator": "app.authenticate" if "procedure" in configuration.order else "",
            "authorizer": "app.authorize" if model.policy.authorized_roles else "",
            "authorized_roles": model.policy.authorized_roles,
            "roles": [{"name": PROCEDURE_ROLE, "permissions": configuration.permissions["procedure"]}],
            "timeout_s": TIMEOUT_S,
        },
        "expiry_warning_s": 0,
    }
    if model.policy.methods is not None and "procedure" in configuration.order:
        settings["procedures"]["methods"] = model.policy.methods
    return settings


def settings_of(model, url):
    """Return the settings that a model decides, for an application at ``url``."""
    proofs = {
        "publish": {"secret": HOOK_SECRET},
        "subscribe": {"static_headers": [{"name": "X-Hook", "value": HOOK_SECRET}]},
    }
    hooks = [
        {"event": event, "names": names, "url": f"{url}/{event}", "timeout_s": TIMEOUT_S, **proofs[event]}
        for event, names in model.hooks.items()
        if names and event in proofs
    ]
    settings = {"auth": auth_settings(model, url), "http_hooks": hooks}
    configuration = model.configuration
    if configuration.budget:
        # The model does not count sessions, and those of the clients that it has dropped wait to be resumed.
        settings["user_budget"] = {"sessions_max": 10_000, **BUDGETS[configuration.budget]}
    return settings


class Nodes:
    """The nodes of one topology, and their application. They run from the installation that ``python`` belongs to."""

    def __init__(self, application, topology, python):
        self._cleanup = contextlib.ExitStack()
        self.application = application
        self._cleanup.callback(application.close)
        self._nodes = self._create(topology)
        self._reload_markers = itertools.count(1)
        for node in self._nodes:
            self._cleanup.callback(node.close)
            node.config = merged(node.config, SETTINGS)
            node.inside = lambda command, node=node: twistd_command(node.file, python)
        self._processes = sum(node.config.get("workers", 1) for node in self._nodes)

    def _create(self, topology):
        if topology == "cluster":
            return list(ClusterProcesses(cluster={"profile": "wan"}).nodes.values())
        if topology == "redis":
            redis = RedisProcess()
            self._cleanup.callback(redis.close)
            redis.start()
            return [NodeProcess({"redis": {"address": redis.address}, "store": {"kind": "redis"}}) for _ in range(2)]
        return [NodeProcess({"workers": 2} if topology == "workers" else {})]

    def __getitem__(self, number):
        return self._nodes[number % len(self._nodes)]

    def close(self):
        self._cleanup.close()

    def _reload(self):
        # Other workers apply a reload after it is answered. A setting that nothing here uses shows when they have.
        marker = next(self._reload_markers)
        for node in self._nodes:
            node.config.setdefault("limits", {})["routes_max"] = marker
            node.write_config()
            self.operate("node.reload", via=node)
        if "workers" in self[0].config:
            wait_until(lambda: self._marker_of_second_worker() == marker, "the second worker to reload")

    def _marker_of_second_worker(self):
        settings = self.operate("node.config", node="2")["settings"]
        return next(int(setting["value"]) for setting in settings if setting["path"] == "limits.routes_max")

    def _restart(self):
        with ThreadPoolExecutor() as pool:
            list(pool.map(NodeProcess.end, self._nodes))
            list(pool.map(NodeProcess.start, self._nodes))
        for node in self._nodes:
            node.wait_until(partial(self._is_linked, node), interval_s=0.1)
        for node in self._nodes:
            self.application.provide_procedures(node)

    def _is_linked(self, node):
        return self.operate("session.list", via=node).get("answered", 1) == self._processes

    def request(self, node, bearer, operation, fields):
        """Send a request to the HTTP API, and return the status and the body of the response."""
        with contextlib.closing(http.client.HTTPConnection(HOST, node.web, timeout=TIMEOUT_S)) as connection:
            connection.request(
                "POST", f"/api/v1/{operation}", json.dumps(fields), {"Authorization": f"Bearer {bearer}"}
            )
            response = connection.getresponse()
            return response.status, json.load(response)

    def operate(self, operation, realm="", via=None, **fields):
        """Run an admin operation, which must succeed, with the key for one realm or for all."""
        status, response = self.request(via or self[0], api_key(realm), operation, fields)
        assert status == 200, (operation, response)
        return response

    def is_connected(self, device):
        """Return whether any node has a connection for the device."""
        return bool(self.operate("session.list", device=device, state="connected").get("sessions"))

    def log_out(self, realm, user):
        self.operate("token.revoke", realm, user=user, issuer_time_us=time.time_ns() // 1000)


class ChannelNodes(Nodes):
    """Nodes with a listener for every protocol, for the model of channels."""

    def __init__(self, topology="one", python=sys.executable):
        super().__init__(Application(), topology, python)
        self._running_hooks = None
        for node in self._nodes:
            node.teleport = self._add_listener(node, "teleport", teleport={"version": 7, "auth": True})
            node.cable = self._add_listener(node, "cable")
            node.janus = self._add_listener(node, "janus", janus={"encrypted": False, "idle_timeout_s": 3600})
            site = published_directory(node)
            site.mkdir(parents=True)
            node.majula = self._add_listener(node, "majula", "http", http={"files": str(site)})

    def _add_listener(self, node, *protocols, **settings):
        port = free_port()
        listener = {"name": protocols[0], "address": f"{HOST}:{port}", "protocols": protocols, **settings}
        node.config["listeners"].append(listener)
        return port

    def configure(self, model, restart=False):
        """Apply the model's configuration. A reload does that, unless the hooks change or ``restart`` is set."""
        self.application.model = model
        plugins = [f"{read_guards.__name__}:{name}" for name in model.hooks.get("plugins", ())]
        plugins.append(batch_plugin.PLUGIN)
        for node in self._nodes:
            node.config.setdefault("handlers", {})["plugins"] = plugins
            node.config.pop("user_budget", None)
            node.config |= settings_of(model, self.application.url)
        if restart or model.hooks != self._running_hooks:
            self._restart()
            self._running_hooks = model.hooks
        else:
            self._reload()

    def _restart(self):
        super()._restart()
        for realm, channel in itertools.product(REALMS, CHANNELS):
            wait_until(partial(self._set_last_value, realm, channel), f"{channel} to accept publications")

    def _set_last_value(self, realm, channel):
        fields = {"channel": channel, "body": {"text": last_value(realm)}, "retained": True}
        status, _ = self.request(self[0], api_key(realm), "publish", fields)
        return status == 200

    def publish_together(self, realm, channels, body):
        """Publish to several channels in one batch, as an outbox does."""
        requests = [{"channel": channel, "body": body} for channel in channels]
        self.operate("call", realm, name=batch_plugin.PROCEDURE, body={"realm": realm, "requests": requests})

    def end_sessions(self):
        """End all sessions, including stored ones, except those of the application."""
        for method in AUTHENTICATORS:
            self.operate("session.end", method=method)
