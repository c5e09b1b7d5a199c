"""The service that connects the plugins' ``before_read`` hooks to the core."""

from __future__ import annotations

from twisted.logger import Logger

from relay.core.hub import Hub
from relay.core.read_approvals import ReadApprovals
from relay.core.sessions.manager import SessionManager
from relay.node.checks.read_hooks import read_hook_warnings
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices

log = Logger()


class ReadHookService(NodeService):
    """Has the core ask the plugins about reads, and warns about those that guard less than they appear to."""

    def __init__(self, node: NodeServices) -> None:
        core = node[CoreService]
        for text in read_hook_warnings(node.config, core.plugins):
            log.warn("{sentence}", sentence=text)
        # HTTP hooks come with approvals of their own, which ask the plugins too.
        if core.hooks.before_read is not None and not node.config.http_hooks:
            install_read_hooks(core.hub, core.sessions)


def install_read_hooks(hub: Hub, sessions: SessionManager) -> None:
    """Install the approvals on a node that has no HTTP hooks."""
    approvals = ReadApprovals()
    hub.hooks.add(approvals)
    sessions.rights.settle_approvals = approvals.settle
