"""Answers calls through HTTP hooks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from zope.interface import implementer

from relay import errors
from relay.core.http_hooks.hook import HookClient, find_hook, payload_of
from relay.interfaces import ILocalProvider, IResponder
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

log = Logger()


@implementer(ILocalProvider)
class HookProvider:
    """Receives the calls that have no other provider. Those that match no hook go to ``fallback``, if there is one."""

    def __init__(self, hooks: Sequence[HookClient], fallback: ILocalProvider | None) -> None:
        self._hooks = hooks
        self._fallback = fallback

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        """Post a call to its hook."""
        procedure = message.get(kinds.PROCEDURE, message.name)
        hook = find_hook(self._hooks, "call", procedure)
        if hook is not None:
            # The request continues if the caller cancels, so that pending_max still bounds the application's work.
            Deferred.fromCoroutine(_answer_call(hook, session, procedure, message, answer))
        elif self._fallback is not None:
            self._fallback.pull(session, message, answer)
        else:
            answer.fail(errors.NoProvider(f"no provider is registered for procedure {procedure}"))

    def push(self, session: Session, message: Message) -> None:
        """Pass a push to the fallback provider. Hooks handle only calls."""
        if self._fallback is None:
            raise errors.NoProvider(f"no provider is registered for procedure {message.name}")
        self._fallback.push(session, message)


async def _answer_call(hook: HookClient, session: Session, procedure: str, call: Message, answer: IResponder) -> None:
    try:
        response = await hook.request(session, procedure, call.body, call.codec)
        body, codec = payload_of(response, call.codec) or (b"", kinds.RAW)
        answer.reply(body, codec)
    except errors.RelayError as error:
        answer.fail(error)
    except Exception:  # noqa: BLE001 - the caller must get an answer
        log.failure("answering a call to {procedure} failed", procedure=procedure)
        answer.fail(errors.InternalError(outcome="unknown"))
