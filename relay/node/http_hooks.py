"""The service that connects ``http_hooks`` to the core."""

from __future__ import annotations

from functools import partial

from twisted.web.iweb import IAgent

from relay.core.http_hooks.calls import HookProvider
from relay.core.http_hooks.endpoint import HttpEndpoint
from relay.core.http_hooks.hook import HookClient, find_hook, request_approval
from relay.core.http_hooks.plugin import HttpHooksPlugin
from relay.core.http_hooks.refresh import SessionRefresher
from relay.core.hub import Hub
from relay.core.read_approvals import ReadApprovals
from relay.core.sessions.manager import SessionManager
from relay.node.core import CoreService
from relay.node.hook_formats import hook_format
from relay.node.service import NodeService, NodeServices
from relay.util.http_agent import HttpAgent


class HttpHookService(NodeService):
    """Installs the HTTP hooks. While the node runs, the core calls them directly."""

    def __init__(self, node: NodeServices) -> None:
        core = node[CoreService]
        single_try_agent = HttpAgent(node.reactor, proxy=node.config.egress_proxy)
        install_http_hooks(core.hub, core.sessions, core.http_client(), single_try_agent)


def install_http_hooks(hub: Hub, sessions: SessionManager, retrying_agent: IAgent, single_try_agent: IAgent) -> None:
    """Install the configured hooks. Publications and calls use ``single_try_agent``, since they can have effects."""
    hooks = []
    for index, settings in enumerate(hub.config.http_hooks):
        agent = single_try_agent if settings.event in ("publish", "call") else retrying_agent
        endpoint = HttpEndpoint(settings, f"http_hooks[{index}]", agent, hub.clock)
        hooks.append(HookClient(settings, endpoint, hook_format(settings.format)))

    approvals = ReadApprovals(partial(request_approval, hooks))
    hub.hooks.add(HttpHooksPlugin(hooks, approvals))
    sessions.rights.settle_approvals = approvals.settle
    if find_hook(hooks, "call", "**") is not None:
        hub.fallback_provider = HookProvider(hooks, hub.fallback_provider)
    refresh_hook = find_hook(hooks, "refresh", "**")
    if refresh_hook is not None:
        sessions.tokens.on_expiring = SessionRefresher(refresh_hook, sessions).refresh
