"""The parts of a reload that depend on the running node, rather than on the settings' declarations."""

from __future__ import annotations

from relay.config import Config
from relay.config.loader._reload import ReloadPlan, plan_reload
from relay.config.loader.parsers import read_file
from relay.errors import ConfigError
from relay.node.checks.config import check


def plan_node_reload(started: Config, running: Config, wanted: Config) -> ReloadPlan:
    """Plan the reload of a node that was started with ``started`` and now has ``running``.

    Raises:
        ConfigError: If a change that would apply at once depends on one that needs a restart.
    """
    pinned = []
    if _exceeds_link_capacity(started, wanted.limits.frame_bytes_max):
        pinned.append("limits.frame_bytes_max")

    plan = plan_reload(running, wanted, pinned)
    if plan.pending:
        try:
            check(plan.config)
        except ConfigError as error:
            pending = ", ".join(plan.pending)
            raise ConfigError(f"restart the node to apply {pending}; other changes depend on that: {error}") from None
    return plan


def _exceeds_link_capacity(started: Config, frame_bytes: int) -> bool:
    """Return whether the links to other processes, which are sized at start-up, are too small for such frames."""
    if frame_bytes <= started.limits.frame_bytes_max:
        return False
    if started.cluster is not None or started.workers != 1:
        return True
    if started.mesh is None and started.redis is None and started.bus is None:
        return False

    # A single node does not load the routing modules.
    from relay.internode.peers import FRAME_OVERHEAD, MessageOptions

    return frame_bytes + FRAME_OVERHEAD > MessageOptions().frame_bytes_max


def reject_emptied_file(path: str | None, running: Config, wanted: Config) -> None:
    """Raise ``ConfigError`` if a reload would discard settings because the file has none left.

    A failed ``render > relay.yaml`` leaves such a file, and the defaults require no authentication.
    """
    if path is not None and wanted != running:
        reject_file_without_settings(path)


def reject_file_without_settings(path: str) -> None:
    """Raise ``ConfigError`` if the file has no settings."""
    settings, _ = read_file(path)
    if not settings:
        raise ConfigError(
            f"{path}: the file has no settings; restore it, or stop and start the node to use the defaults"
        )
