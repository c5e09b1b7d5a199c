"""Generates the configurations of ``relay new``, ``relay init``, ``relay cluster init`` and ``relay demo``.

A configuration is a sequence of the sections below. Users' scripts append sections to the generated files, and a
section cannot appear twice, so a command that starts to write another one needs an upgrade step.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from twisted.internet.abstract import isIPAddress, isIPv6Address

from relay.admin.auth import KEY_BYTES, PREFIX, hash_of

LOOPBACK: Final = "127.0.0.1"
SECRET_BYTES: Final = 32

_HEADER: Final = """\
# A relay node: relay run --config={name}
# Validate this file with "relay config check {name}". See all settings with "relay config show {name}".
"""

_NODE: Final = """\
data: {data}                 # the data directory

listeners:                          # local only; for remote clients use tcp:{stream_port} with tls
  - name: web                       # {pages}, HTTP and WebSocket
    address: tcp:{web_port}:interface=127.0.0.1
    protocols: [http, websocket, wamp, mqtt, centrifuge]    # wamp is for Autobahn
{web_settings}\
    # Pages from other origins, such as your front end's development server, must be listed:
    # websocket: {{origins: ["http://localhost:5173"]}}
  - name: stream                    # TCP clients
    address: tcp:{stream_port}:interface=127.0.0.1
    protocols: [relay, wamp, mqtt]  # with logins, MQTT clients send a token as the password
"""

_AUTH: Final = """\
auth:                               # every client needs a token: relay token create ann
{order}\
  jwt:
    - name: own
      algorithms: [HS256]
      secret: {secret}
      permissions:                  # for tokens that specify none; whatever is not listed is denied
{permissions}\
        push: []                    # users and procedures that users may push to
        enqueue: []                 # queues that users may add jobs to; the HTTP API's keys may use all
"""

_DEMO_PERMISSIONS: Final = """\
        publish: [lobby, "user.{user}.**"]
        subscribe: [lobby, "user.{user}.**"]
        presence: [lobby]
        call: ["hello.*"]
        register: ["hello.{user}"]
"""

_PROJECT_PERMISSIONS: Final = """\
        publish: [lobby, "user.{user}.**"]
        subscribe: [chat, lobby, "user.{user}.**"]
        presence: [chat, lobby]
        call: ["chat.*", wamp.session.get, wamp.subscription.list_subscribers]    # Autobahn's page asks who is online
"""

_AUTH_ORDER: Final = "  order: [key, static, jwt, http, procedure]    # every way to log in except anonymous\n"

_API: Final = """\
api:
  keys:                             # hashes of HTTP API keys; create another with: relay key api NAME
"""

_CHANNELS: Final = """\
channels:
  - {pattern: lobby, history: {}}   # keep recent messages for later subscribers
"""

_CHANNELS_OF_A_CLUSTER: Final = """\
channels:                           # in a cluster, a history without {kind: durable} can be lost with one node
  - {pattern: lobby, history: {kind: durable, messages_max: 1000, bytes_max: 8MiB, age_s_max: 1d}}
"""

_CHAT_CHANNEL: Final = """\
  - {pattern: chat, history: {}}    # a day's last 1,000 messages; {kind: durable} survives restarts, and keeps all
"""

_PLUGIN: Final = """\
handlers:
  plugins: ["chat:ChatPlugin"]      # the class ChatPlugin in chat.py
"""

_KEYS: Final = """\
    - name: backend                 # may only publish, push, enqueue, call and log users out, in the realm "default"
      role: publish
      hash: {backend_hash}
      may_log_out: true
    - name: operator                # may do everything, also in the console
      role: admin
      realm: "*"                    # may act in any realm (tenant)
      hash: {operator_hash}
      session_listeners: [stream]   # where the relay command may use it as --token
"""

BUDGET_SECTIONS: Final = """\
user_budget:                        # so that one user cannot block the others; API keys and plugins have no budget
  inbox_ttl_s: 7d                   # how long a user's push waits in an inbox before it is deleted
  frame_bytes_max: 16KiB            # a user's largest message; a larger one can keep the node busy for a second
  patterns_max: 64                  # subscriptions with wildcards or groups, in all of a user's sessions together
  sessions_max: 50                  # to exempt a service from all this, give it the permission unmetered: ["**"]
limits: {subscriptions_max: 300, subscription_bytes_max: 256KiB, will_bytes_max: 8KiB,    # for each session,
         registrations_max: 200, routes_max: 500, pending_bytes_max: 1MiB}                # also a service's
history: {page_bytes_max: 32KiB, session_live_bytes_max: 1MiB}    # one read, and the events that a session holds back
"""

_CLUSTER: Final = """\
cluster:
  name: {name}
  node: {number}
  listen: {listen}
  peers:                            # the same on all nodes
"""


@dataclass(frozen=True, kw_only=True)
class Node:
    """The settings that can differ between the nodes of a cluster. The defaults are those of a single node.

    Attributes:
        host: The address at which the other nodes reach this one, on ``link_port``.
    """

    number: int = 1
    host: str = LOOPBACK
    link_port: int = 7400
    web_port: int = 8080
    stream_port: int = 8000
    data: str = "./relay-data"

    @property
    def link_listener(self) -> str:
        """The endpoint on which this node accepts the other nodes."""
        # A cluster that listens on all interfaces always has a secret, which authenticates its links.
        return listening_endpoint(self.host, self.link_port)

    @property
    def link_address(self) -> str:
        """The endpoint to which the other nodes connect."""
        return f"tcp:{_escape_host(self.host)}:{self.link_port}"

    def variables(self, first: Node) -> dict[str, str]:
        """Return the environment variables with which this node runs from the file that was written for ``first``."""
        own = self._as_variables()
        written = first._as_variables()
        return {name: value for name, value in own.items() if value != written[name]}

    def port_options(self, first: Node) -> list[str]:
        """Return the options that ``relay run`` needs in addition to ``variables``."""
        if (self.web_port, self.stream_port) == (first.web_port, first.stream_port):
            return []
        return [f"--port=web={self.web_port}", f"--port=stream={self.stream_port}"]

    def _as_variables(self) -> dict[str, str]:
        return {
            "RELAY_CLUSTER__NODE": str(self.number),
            "RELAY_CLUSTER__LISTEN": self.link_listener,
            "RELAY_DATA": self.data,
        }


def listening_endpoint(host: str, port: int) -> str:
    """Return the endpoint that listens at ``host``. A host name cannot select an interface, so it gets all of them."""
    interface = LOOPBACK if host == "localhost" else host
    if isIPAddress(interface) or isIPv6Address(interface):
        return f"tcp:{port}:interface={_escape_host(interface)}"
    return f"tcp:{port}"


def new_secret() -> str:
    """Return a random secret for signing tokens, or for the links of a cluster."""
    return secrets.token_urlsafe(SECRET_BYTES)


def new_api_key() -> str:
    """Return a random API key."""
    return PREFIX + secrets.token_urlsafe(KEY_BYTES)


@dataclass(frozen=True, repr=False)
class ApiKeys:
    """Newly generated API keys. A configuration holds only their hashes."""

    backend: str = field(default_factory=new_api_key)
    operator: str = field(default_factory=new_api_key)


def header(name: str) -> str:
    """Return the beginning of the file ``name``."""
    return _HEADER.format(name=name)


def node_sections(node: Node, files: str = "") -> str:
    """Return the data directory and the listeners, which accept the same protocols in every deployment.

    Args:
        files: A directory whose pages replace the demo app.
    """
    return _NODE.format(
        data=node.data,
        pages="your pages" if files else "the demo app",
        web_port=node.web_port,
        web_settings=f"    http: {{files: {files}}}\n" if files else "",
        stream_port=node.stream_port,
    )


def access_sections(secret: str, keys: ApiKeys, *, is_cluster: bool = False) -> str:
    """Return the sections that require a login. ``secret`` is the YAML value of the secret that signs tokens."""
    auth = _AUTH.format(secret=secret, order=_AUTH_ORDER, permissions=_DEMO_PERMISSIONS)
    channels = _CHANNELS_OF_A_CLUSTER if is_cluster else _CHANNELS
    return "\n".join([auth, _api_section(keys), channels])


def project_sections(secret: str, keys: ApiKeys) -> str:
    """Return all sections for ``relay new``, beginning with those that a new user changes first."""
    sections = [
        _PLUGIN + _CHANNELS + _CHAT_CHANNEL,
        _AUTH.format(secret=secret, order="", permissions=_PROJECT_PERMISSIONS) + _AUTH_ORDER,
        node_sections(Node(), files="./public"),
        _api_section(keys) + BUDGET_SECTIONS,
    ]
    return "\n".join(sections)


def _api_section(keys: ApiKeys) -> str:
    return _API + _KEYS.format(backend_hash=hash_of(keys.backend), operator_hash=hash_of(keys.operator))


def cluster_section(node: Node, peers: Sequence[Node], secret: str | None, name: str = "relay") -> str:
    """Return the ``cluster`` section of ``node``. ``secret`` is a YAML value, which only a local cluster may omit."""
    text = _CLUSTER.format(name=quote(name), number=node.number, listen=quote(node.link_listener))
    for peer in peers:
        text += f"    - {{node: {peer.number}, address: {quote(peer.link_address)}}}\n"
    if secret is not None:
        text += f"  secret: {secret}\n"
    return text


def redis_sections(settings: Mapping[str, str | int], password: str | None) -> str:
    """Return the ``store`` and ``redis`` sections. ``password`` is a YAML value that replaces that of ``settings``."""
    lines = ["store: {kind: redis}                # all nodes that have this file act as one server", "redis:"]
    for name, value in settings.items():
        text = password if name == "password" else json.dumps(value)
        lines.append(f"  {name}: {text}")
    lines.append("  api: permitted                    # only a permission that names $raft opens the key-value store")
    return "\n".join(lines) + "\n"


def quote(value: str) -> str:
    """Quote ``value`` for YAML."""
    return json.dumps(value, ensure_ascii=False)


def _escape_host(host: str) -> str:
    """Escape ``host`` for use in an endpoint string."""
    return host.replace(":", "\\:")
