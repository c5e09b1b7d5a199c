"""Decides which rows of the versioned defaults concern a feature that a configuration uses."""

from __future__ import annotations

from fnmatch import fnmatchcase

from relay.config import Config, Listener
from relay.config.loader.schema import Path
from relay.config.loader.versioned_defaults import row_name


def is_relevant(config: Config, path: Path, has_plugins: bool) -> bool:
    """Return whether the setting at ``path`` can affect a node. A row that is not listed here always can.

    Args:
        has_plugins: Whether the node has plugins, including those that it discovers by itself.
    """
    listeners = (*config.listeners, *config.standby_listeners)
    protocols = {protocol for listener in listeners for protocol in listener.protocols}
    has_rooms = has_plugins or bool(config.rooms.classes)
    has_application = has_rooms or bool(config.components)
    has_calls = has_application or not all(map(_serves_only_mqtt, listeners))
    has_documents = has_calls or bool(config.config_sources)
    procedures = config.auth.procedures
    shares_store = config.cluster is not None or config.store.kind == "redis"
    is_alone = all(section is None for section in (config.cluster, config.mesh, config.redis, config.bus))

    match path:
        case (_, int(), "wamp", "uris"):
            # Every listener has a say in how authorizers and components spell URIs.
            return "wamp" in protocols or bool(config.components) or procedures is not None
        case ("listeners" | "standby_listeners" as section, int(index), protocol, _):
            return protocol in getattr(config, section)[index].protocols
        case ("auth", "jwt", int(index), "jwks_recheck_sessions"):
            return bool(config.auth.jwt[index].jwks_url)
        case ("auth", "http", int(index), "all_proxy_fields"):
            return config.auth.http[index].format != "relay"
        case ("http_hooks", int(index), "all_proxy_fields"):
            return config.http_hooks[index].format != "relay"
        case ("api", "keys" | "certificates" as section, int(index), "confined"):
            credential = getattr(config.api, section)[index]
            return bool(credential.role == "admin" and credential.realm)
        case ("log", "levels", logger):
            return logger not in config.log.levels

    # The first pattern that matches decides.
    conditions = {
        "auth.allow_empty_bind": has_calls,
        "auth.allow_publisher_info": "centrifuge" in protocols,
        "auth.anonymous.any_realm": has_calls,
        "auth.anonymous.beside_plugins": has_plugins,
        "auth.full_permissions_imply_enqueue": has_calls,
        "auth.local_sys_topics": "mqtt" in protocols,
        "auth.procedures.allow_unrestricted": procedures is not None and procedures.has_authenticator,
        "auth.push_implies_enqueue": has_calls,
        "handlers.strict_key_arguments": has_calls,
        "handlers.*": has_application,
        "limits.realm_documents_percent": has_documents,
        "log.extra_fields": has_application,
        "log.journal_priorities": not config.log.file,
        "majula.*": "majula" in protocols,
        "queue_limits.deliveries_include_restarts": is_alone and (has_calls or bool(config.queues)),
        "queue_limits.require_node_to_cancel": not is_alone and not shares_store,
        "queue_limits.*": has_calls or bool(config.queues),
        "rooms.*": has_rooms,
        "store.keep_memberships": has_calls and is_alone and config.store.kind == "sqlite",
        "stored_sessions.*": shares_store,
        "yaml_1_2_documents": has_documents,
    }
    name = row_name(path)
    return next((condition for pattern, condition in conditions.items() if fnmatchcase(name, pattern)), True)


def _serves_only_mqtt(listener: Listener) -> bool:
    if "websocket" in listener.protocols and listener.websocket.native:
        return False
    return set(listener.protocols) <= {"mqtt", "websocket"}
