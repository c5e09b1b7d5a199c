"""The plugin of ``relay new`` as a component for Crossbar.io."""

from autobahn.twisted.wamp import ApplicationSession
from autobahn.wamp.exception import ApplicationError
from autobahn.wamp.types import CallDetails, RegisterOptions, SessionDetails


class Chat(ApplicationSession):
    async def onJoin(self, details: SessionDetails) -> None:
        await self.register(self.say, "chat.say", RegisterOptions(details=True))

    def say(self, text: object, details: CallDetails) -> dict[str, str]:
        if not isinstance(text, str) or not 1 <= len(text) <= 500:
            raise ApplicationError(ApplicationError.INVALID_ARGUMENT, "expected a text of 1 to 500 characters")
        message = {"author": details.caller_authid, "text": text}
        self.publish("chat", message)
        return message
