"""Runs the application's procedure handlers and sends their replies or errors."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from relay.client.events import Answer, Call, encode
from relay.client.launcher import FINISHED
from relay.client.protocol import effects
from relay.client.runtime import Task
from relay.wire import kinds
from relay.wire.message import Fields

if TYPE_CHECKING:
    from relay.client.driver import Driver
    from relay.client.subscriptions import Registration

_PLAIN_RESULT_TYPES: Final = frozenset((bytes, str, dict, list, int, float, bool, type(None)))
"""The types that handlers usually return. Checking for them is much faster than calling ``inspect.isawaitable``."""
_BYTES_TYPES: Final = (bytes, bytearray, memoryview)
_MSGPACK: Final = (kinds.MSGPACK, kinds.CODECS[kinds.MSGPACK])


class CallRunner:
    """Runs one client's incoming calls. A synchronous handler's reply is sent immediately, without creating a task."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._core = driver.core
        self._handler_tasks: dict[effects.Call, Task] = {}

    def invoke(self, effect: effects.Invoke) -> None:
        """Run the handler for an incoming call."""
        call = effect.call
        has_ended_early = call.done  # Its cancellation has arrived together with it.
        task = cast("Registration", call.provider)._launcher.start(call.message, self._run_handler, call)
        if task is FINISHED:
            return
        if has_ended_early:
            # An asyncio task must begin before it is cancelled, or else the handler could not clean up.
            runtime = self._driver.runtime
            runtime.call_at(runtime.now(), partial(_cancel, task))
        elif not call.done:
            self._handler_tasks[call] = task

    def _run_handler(self, call: effects.Call) -> Coroutine[Any, Any, None] | None:
        try:
            result = call.provider.handler(Call(call.message, call.deadline))
        except self._driver.callbacks.raised as error:  # Any exception from the handler is reported to the caller.
            self._reply_with_error(call, error)
            return None

        if type(result) not in _PLAIN_RESULT_TYPES and (
            inspect.isawaitable(result) or isinstance(result, AsyncIterable)
        ):
            return self._await_and_reply(call, result)
        self._reply(call, result)
        return None

    async def _await_and_reply(self, call: effects.Call, result: Any) -> None:
        try:
            if isinstance(result, AsyncIterable):
                await self._stream_replies(call, result)
                self._driver.run(lambda now: self._core.calls.reply(call, b"", kinds.RAW, now))
            else:
                self._reply(call, await result)
        except self._driver.callbacks.failures as error:
            self._reply_with_error(call, error)
        except BaseException as error:
            # Something the handler awaited was cancelled, or the program is exiting. A revoked call has already been
            # removed, and needs no reply.
            if call in self._handler_tasks:
                self._reply_with_error(call, error)
            raise
        finally:
            self._handler_tasks.pop(call, None)

    async def _stream_replies(self, call: effects.Call, values: AsyncIterable[Any]) -> None:
        try:
            async for value in values:
                if call.done:
                    return
                self._reply(call, value, more=True)
                if not self._core.outbound.has_room:
                    await self._driver.wait(self._core.room)
        finally:
            close = getattr(values, "aclose", None)
            if close is not None:
                await close()

    def _reply(self, call: effects.Call, result: Any, more: bool = False) -> None:
        fields: Fields | None = None
        codec: str | int | None = None
        is_encoded = False
        try:
            if isinstance(result, Answer):
                if result.metadata:
                    fields = {kinds.METADATA: result.metadata}
                codec = result.codec
                result = result.value
                is_encoded = isinstance(result, _BYTES_TYPES)
            if call.provider._results is not None and not is_encoded:
                result = call.provider._results.convert(result, keeps_bytes=codec in _MSGPACK)
            body, codec_number = encode(result, codec)
            self._driver.run(
                lambda now: self._core.calls.reply(call, body, codec_number, now, more=more, fields=fields)
            )
        except Exception as error:
            if more:
                raise
            self._reply_with_error(call, error)

    def _reply_with_error(self, call: effects.Call, raised: BaseException) -> None:
        if call.done:
            return
        error = self._driver.callbacks.error_for_caller(call.message.name, raised)
        self._driver.run(lambda now: self._core.calls.fail(call, error, now))

    def revoke(self, effect: effects.Revoke) -> None:
        """Cancel the handler of a call whose result is no longer wanted."""
        task = self._handler_tasks.pop(effect.call, None)
        if task is not None:
            task.cancel()


def _cancel(task: Task) -> None:
    task.cancel()
