"""Names the features that each node keeps to itself although it works with other nodes.

The conformance tests in ``relay.test.interop.topologies`` require every feature that is not named here to be shared.
"""

from __future__ import annotations

from typing import Final

from relay.config import Config
from relay.node.data_layout import has_other_nodes, has_separate_stores

MANUAL: Final = "docs/reference/deployments.md"


def per_node_warnings(config: Config) -> list[str]:
    """Describe the features that are not shared, and the remedies."""
    warnings = [f"{name} are per node: {effect}" for name, effect in _features_needing_store(config).items()]
    if warnings:
        warnings.append(f"to share these, and to use keys and elections, {_store_remedy(config)}; see {MANUAL}")
    warnings += [f"{name} are per node: {effect}" for name, effect in _other_features(config).items()]
    has_sinks = any(bridge.sinks for bridge in config.bridges)
    if has_sinks and has_other_nodes(config) and config.store.kind != "redis":
        warnings.append(
            "pending messages of broker sinks are per node: after a crash, no other node sends them; start that node "
            "again, or use store.kind: redis"
        )
    return warnings


def _features_needing_store(config: Config) -> dict[str, str]:
    if not has_separate_stores(config):
        return {}

    features = {
        "queues and inboxes": "a consumer gets only the messages that were stored through its own node",
        "revocations": "a revoked token logs in on a node that is cut off, until a peer has sent it its list",
        "server-side subscriptions": "a node that was down or is added later does not have the changes",
        "last values": "a node that was down or is added later has old retained messages, or none",
        "stored sessions and wills": "no other node takes them over after a crash",
    }
    patterns = [rule.pattern for rule in config.channels if rule.history is not None and rule.history.kind != "redis"]
    if patterns:
        features["histories"] = f"{', '.join(patterns)} can differ between nodes, so recovery on another node fails"
    if config.schedules:
        features["schedules"] = "each one fires on every node that has it"
    return features


def _store_remedy(config: Config) -> str:
    if config.mesh is None and config.bus is None:
        return "set store.kind: redis and run `relay store move-to-redis`"
    section = "bus" if config.mesh is None else "mesh"
    return f"replace the {section} section with redis and store.kind: redis, or with cluster"


def _other_features(config: Config) -> dict[str, str]:
    features: dict[str, str] = {}
    if not has_other_nodes(config):
        return features
    if config.files is not None and not config.files.directory:
        features["stored files"] = "other nodes cannot serve them; set files.directory to a volume that all nodes share"
    if config.tunnels is not None:
        quotas = (config.tunnels.quota, *config.tunnels.quotas)
        if any(quota.bytes_per_s_max or quota.bytes_per_day_max for quota in quotas):
            features["byte quotas of tunnels"] = (
                "a user whose clients connect to several nodes gets the quota on each; divide it by the number of nodes"
            )
    if config.proxy.routes or config.proxy.pools:
        features["proxy tables"] = (
            "`relay proxy` changes one node's table; repeat the command with --node, or change every configuration"
        )
    return features
