"""Builds the configuration of each production node from a project's settings."""

from __future__ import annotations

import copy
from typing import Final, NamedTuple

from relay.admin.auth import hash_of
from relay.cli._config_generator import LOOPBACK, Node, listening_endpoint, new_api_key
from relay.cli.config_check import find_import_conflicts
from relay.cli.production import access
from relay.cli.production.project import OVERRIDES_FILE, Project
from relay.cli.production.secret_files import SecretFiles, key_file
from relay.cli.production.site import ADMIN_PORT, Site
from relay.config import Listener
from relay.config.loader.load import validate_settings
from relay.config.loader.parsers import Tree
from relay.config.loader.yaml_versions import dump_yaml
from relay.errors import ConfigError
from relay.node.endpoints import parse_endpoint

DATA_DIRECTORY: Final = "/var/lib/relay"
COMMAND_PORT: Final = 9081
"""The port for the ``relay`` command in a project that has none. Its back end may well use the default, 8000."""
UNREADY_S: Final = 2
"""The time for a login that has just passed nginx's check to finish before its node stops."""

_CLUSTER_IDENTITY: Final = ("node", "listen", "peers", "size", "find", "token", "secret", "data_groups")
_REDIS_CONNECTION: Final = ("address", "seeds", "sentinels", "sentinel_password", "username", "password", "database")
_PRIVATE_PAGES: Final = {"demo": False, "console": False, "openapi": False, "metrics": "off"}


class Operator(NamedTuple):
    """How the operator administers the nodes.

    Attributes:
        key_file: The file with their API key.
        url_option: What the ``relay`` command needs on a host to find its node, with a space before it, or "".
    """

    key_file: str
    url_option: str


def find_operator(project: Project) -> Operator:
    """Return the most powerful API key, and its listener. Call this after ``configure_nodes``."""
    config = project.validate()
    key = min(config.api.keys, key=lambda each: (each.role != "admin", each.realm not in ("", "*")))
    listeners = [each for each in config.listeners if each.label in key.session_listeners and _is_local(each)]
    endpoints = [parse_endpoint(each.address) for each in listeners if "relay" in each.protocols]
    ports = [endpoint.options["port"] for endpoint in endpoints if endpoint.kind == "tcp"]
    has_default = not ports or str(Node().stream_port) in ports
    return Operator(key_file(key.name), "" if has_default else f" --url tcp://{LOOPBACK}:{ports[0]}")


def configure_nodes(project: Project, site: Site, secrets: SecretFiles, redis_url: str | None) -> dict[str, str]:
    """Return the text of each node's file, by its name. Raises ``ConfigError``."""
    # 1. Take out the settings that the site replaces, so that the user is not asked about them.
    cluster_tuning = _take_cluster_section(project)
    _remove_redis_connection(project, site)
    web_index = _prepare_web_listener(project, site)
    for path in (("addresses",), ("log", "file")):
        project.put_unless_confirmed(path, None)
    project.put_unless_confirmed(("data",), DATA_DIRECTORY)

    # 2. Replace development's access with production's.
    access.remove_local_access(project)
    access.require_decisions(project)
    access.require_a_login(project)
    access.refuse_published_secrets(project)
    _add_admin_listener(project)
    _add_missing_keys(project, command_listener=_ensure_command_listener(project, web_index))
    access.replace_secrets(project, secrets)
    _note_weak_settings(project, site)

    # 3. Add what all nodes share.
    if site.origins:
        websocket = project.settings["listeners"][web_index].setdefault("websocket", {})
        websocket["origins"] = list(dict.fromkeys([*websocket.get("origins", ()), *site.origins]))
    if len(site.nodes) > 1:
        unready_s = max(UNREADY_S, project.development.timing.unready_s)
        project.put_unless_confirmed(("timing", "unready_s"), unready_s)
    if site.uses_redis:
        project.put(("store", "kind"), "redis")
        project.put(("redis", "address"), secrets.request("redis.address", redis_url))
        project.put_unless_confirmed(("redis", "api"), "permitted")
    if site.cluster is not None:
        _add_cluster_section(project, site, cluster_tuning, secrets)

    return {f"node{node.number}.yaml": _render_node(project, site, node, web_index) for node in site.nodes}


def _take_cluster_section(project: Project) -> dict[str, Tree]:
    """Remove the ``cluster`` section, and return those of its settings that apply to any cluster."""
    project.put_unless_confirmed(("cluster", "previous_secret"), None)
    section = project.settings.pop("cluster", None) or {}
    return {name: value for name, value in section.items() if name not in _CLUSTER_IDENTITY}


def _remove_redis_connection(project: Project, site: Site) -> None:
    if site.uses_redis:
        for name in _REDIS_CONNECTION:
            project.put_unless_confirmed(("redis", name), None)
    elif project.validate().store.kind == "redis":
        raise ConfigError(f"{project.file} keeps its data in Redis; name production's server with --redis")


def _prepare_web_listener(project: Project, site: Site) -> int:
    """Put the first listener for browsers behind nginx, and return its index."""
    listeners = project.validate().listeners
    candidates = [
        index for name in ("websocket", "http") for index, each in enumerate(listeners) if name in each.protocols
    ]
    if not candidates:
        raise ConfigError(f"{project.file} has no listener for nginx; add one with `protocols: [http, websocket]`")
    index = candidates[0]

    web = project.settings["listeners"][index]
    tls = listeners[index].tls
    if tls is not None and tls.client_ca:
        raise ConfigError(
            f"nginx would not ask for the client certificates of listeners[{index}].tls; put another listener for "
            f"browsers before it, or set that section to null in {OVERRIDES_FILE}"
        )
    for name in ("tls", "proxy_protocol"):
        web.pop(name, None)
    web.setdefault("name", "web")
    web["address"] = listening_endpoint(LOOPBACK, Node().web_port)
    # nginx needs HTTP for its health checks.
    web["protocols"] = ["http", *(name for name in web["protocols"] if name not in ("http", "admin"))]
    project.put_unless_confirmed(("listeners", index, "proxies"), {"trusted": list(site.trusted_proxies)})
    project.put(("listeners", index, "http", "metrics_networks"), None)
    for name, value in _PRIVATE_PAGES.items():
        project.put(("listeners", index, "http", name), value)

    for other in listeners:
        if other is not listeners[index] and _is_local(other):
            project.notes.append(f"the listener {other.label} stays on loopback; nginx forwards only to {web['name']}")
    return index


def _add_admin_listener(project: Project) -> None:
    address = listening_endpoint(LOOPBACK, ADMIN_PORT)
    listeners = project.settings["listeners"]
    admin = next((each for each in listeners if each["address"] == address), None)
    if admin is None:
        admin = {"name": "private-admin", "address": address, "protocols": ["admin"]}
        listeners.append(admin)
    admin.setdefault("proxies", {"trusted": [LOOPBACK]})


def _ensure_command_listener(project: Project, web_index: int) -> str:
    """Return the name of a local listener for the ``relay`` command, and add one if there is none."""
    for index, listener in enumerate(project.validate().listeners):
        if index != web_index and "relay" in listener.protocols and _is_local(listener):
            return listener.label
    address = listening_endpoint(LOOPBACK, COMMAND_PORT)
    project.settings["listeners"].append({"name": "commands", "address": address, "protocols": ["relay"]})
    project.notes.append(f"on a host, commands such as `relay status` need --url tcp://{LOOPBACK}:{COMMAND_PORT}")
    return "commands"


def _is_local(listener: Listener) -> bool:
    return parse_endpoint(listener.address).is_local


def _add_missing_keys(project: Project, command_listener: str) -> None:
    """Add the keys that ``relay new`` writes, unless the project has its own. Their hashes are replaced later."""
    existing = project.validate().api.keys
    keys = project.settings.setdefault("api", {}).setdefault("keys", [])
    backend = {"name": "backend", "role": "publish", "may_log_out": True}
    operator = {"name": "operator", "role": "admin", "realm": "*", "session_listeners": [command_listener]}
    for key in (backend, operator):
        if not any(each.role == key["role"] or each.name == key["name"] for each in existing):
            keys.append({**key, "hash": hash_of(new_api_key())})


def _note_weak_settings(project: Project, site: Site) -> None:
    config = project.validate()
    patterns = [rule.pattern for rule in config.channels if rule.history and rule.history.kind == "memory"]
    if patterns and "channels" in project.settings and not site.uses_redis:
        project.notes.append(
            f"the history of {', '.join(patterns)} is in memory, and can be lost with a node; "
            f"to keep it, write `history: {{kind: durable}}` in {project.file.name}, with the limits that you "
            "want: docs/guides/history.md"
        )
    if config.user_budget is None:
        project.notes.append("without a `user_budget`, one user can fill a node: docs/deployment/overload.md")
    if site.cluster is not None and len(site.nodes) == 2:
        project.notes.append("a cluster of two stores nothing while either node is down; use three hosts, or --redis")


def _add_cluster_section(project: Project, site: Site, tuning: dict[str, Tree], secrets: SecretFiles) -> None:
    assert site.cluster is not None
    peers = []
    for node in site.nodes:
        peer = {"node": node.number, "address": node.link_address}
        if node.host in site.joining:
            peer["voter"] = False
        peers.append(peer)

    project.put(("cluster",), {"name": "relay", **tuning, "peers": peers, "secret": secrets.generate("cluster.secret")})
    project.put_unless_confirmed(("cluster", "api"), "auto")
    if site.cluster.data_groups or project.is_confirmed(("cluster", "data_groups")):
        project.put(("cluster", "data_groups"), site.cluster.data_groups)


def _render_node(project: Project, site: Site, node: Node, web_index: int) -> str:
    settings = copy.deepcopy(project.settings)
    settings["node_name"] = node.host
    settings["listeners"][web_index]["address"] = listening_endpoint(site.web_host(node), node.web_port)
    if site.cluster is not None:
        settings["cluster"] = {"node": node.number, "listen": node.link_listener, **settings["cluster"]}
    project.check_overrides_survive(settings)
    validate_settings(settings, OVERRIDES_FILE)

    text = dump_yaml(settings, default_flow_style=None)
    conflicts = find_import_conflicts(text)
    if conflicts:
        heading = f"a node would refuse these settings; change them in {project.file.name} or {OVERRIDES_FILE}:"
        raise ConfigError("\n".join([heading, *conflicts]))
    return text
