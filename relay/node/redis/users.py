"""The service that looks up the users that an application stores in Redis."""

from __future__ import annotations

from relay.node.core import CoreService
from relay.node.redis.storage import RedisClientService
from relay.node.service import NodeService, NodeServices
from relay.redis.users import RedisUserDirectory


class RedisUserService(NodeService):
    """Runs ``users``, the directory for ``redis.users``. It is None without that section."""

    def __init__(self, node: NodeServices) -> None:
        redis = node[RedisClientService]
        core = node[CoreService]
        section = redis.settings.users
        self.users: RedisUserDirectory | None = None
        if section is None:
            return

        def is_online(user: str) -> bool:
            realm = core.hub.realms.get(section.realm)
            return realm is not None and user in realm.users

        self.users = RedisUserDirectory(section, redis.client, core.sessions.memberships, is_online, node.reactor)
        if section.join_prefix:
            core.sessions.memberships.directory_realms.add(section.realm)

    def startService(self) -> None:
        super().startService()
        if self.users is not None:
            self.users.start()

    def stopService(self) -> None:
        super().stopService()
        if self.users is not None:
            self.users.stop()
