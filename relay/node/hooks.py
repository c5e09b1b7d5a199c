"""The service that connects ``http_hooks`` and the plugins' ``before_read`` hooks to the core."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from twisted.logger import Logger
from twisted.web.iweb import IAgent

from relay.core.http_hooks.calls import HookProvider
from relay.core.http_hooks.endpoint import HttpEndpoint
from relay.core.http_hooks.hook import HookClient, find_hook, request_approval
from relay.core.http_hooks.plugin import HttpHooksPlugin
from relay.core.http_hooks.refresh import SessionRefresher
from relay.core.hub import Hub
from relay.core.read_approvals import ReadApprovals
from relay.core.sessions.manager import SessionManager
from relay.node.checks.read_hooks import read_hook_warnings
from relay.node.core import CoreService
from relay.node.hook_formats import hook_format
from relay.node.service import NodeService, NodeServices

log = Logger()


class HookService(NodeService):
    """Installs the hooks, and warns about plugins that guard less than they appear to. The core calls them directly."""

    def __init__(self, node: NodeServices) -> None:
        core = node[CoreService]
        for text in read_hook_warnings(node.config, core.plugins):
            log.warn("{sentence}", sentence=text)

        http_hooks = []
        if node.config.http_hooks:
            from relay.util.http_agent import HttpAgent  # Imported lazily: it adds a sixth to start-up time.

            single_try_agent = HttpAgent(node.reactor, proxy=node.config.egress_proxy)
            http_hooks = create_http_hooks(core.hub, core.http_client(), single_try_agent)
        install_hooks(core.hub, core.sessions, http_hooks)


def create_http_hooks(hub: Hub, retrying_agent: IAgent, single_try_agent: IAgent) -> list[HookClient]:
    """Return the configured hooks. Publications and calls use ``single_try_agent``, since they can have effects."""
    hooks = []
    for index, settings in enumerate(hub.config.http_hooks):
        agent = single_try_agent if settings.event in ("publish", "call") else retrying_agent
        endpoint = HttpEndpoint(settings, f"http_hooks[{index}]", agent, hub.clock)
        hooks.append(HookClient(settings, endpoint, hook_format(settings.format)))
    return hooks


def install_hooks(hub: Hub, sessions: SessionManager, http_hooks: Sequence[HookClient] = ()) -> None:
    """Have the core ask ``http_hooks``, and the plugins that have ``before_read``."""
    if not http_hooks and hub.hooks.before_read is None:
        return

    approvals = ReadApprovals(partial(request_approval, http_hooks))
    hub.hooks.add(HttpHooksPlugin(http_hooks, approvals) if http_hooks else approvals)
    sessions.rights.settle_approvals = approvals.settle

    if find_hook(http_hooks, "call", "**") is not None:
        hub.fallback_provider = HookProvider(http_hooks, hub.fallback_provider)
    refresh_hook = find_hook(http_hooks, "refresh", "**")
    if refresh_hook is not None:
        sessions.tokens.on_expiring = SessionRefresher(refresh_hook, sessions).refresh
