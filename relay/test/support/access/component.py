"""A component for ``detours``, with a procedure that it shares on purpose and one that it does not."""

from autobahn.twisted.wamp import ApplicationSession
from autobahn.wamp import RegisterOptions


class Component(ApplicationSession):
    async def onJoin(self, details):
        await self.register(str, "component.shared", RegisterOptions(invoke="first"))
        await self.register(str, "component.own")
