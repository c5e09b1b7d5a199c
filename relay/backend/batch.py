"""The ``Batch`` class, which collects messages for a back end to send together."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import Any, Final, NamedTuple

import msgspec

from relay import errors
from relay.backend import _operations
from relay.backend._http import encode_request
from relay.backend._operations import Operation, Request
from relay.backend._realms import choose_realm
from relay.backend.results import Enqueued, Published, Pushed
from relay.wire.names import check_name

STEPS_MAX: Final = 1000
REQUEST_BYTES: Final = 1_000_000
"""How much one request holds, unless a single message is larger. A node accepts twice that by default."""

type Result = Published | Pushed | Enqueued


class BatchError(errors.RelayError):
    """Some messages of a batch have failed. The others have been sent.

    Attributes:
        results: For each message in order, its result or its ``RelayError``.
    """

    outcome: errors.Outcome = "unknown"
    results: list[Result | errors.RelayError]


class _Step(NamedTuple):
    """A message's encoded request, and the operation that is waiting for its reply."""

    request: bytes
    operation: Operation[Result]


class Batch:
    """Messages that ``Backend.send`` sends together, which is several times faster than one request for each.

    ``Backend.batch`` creates one. Its methods have the arguments of ``Backend``'s, and only collect the messages.

    Attributes:
        realm_name: The realm of the back end that has created it, or "". Its messages are sent in no other.
    """

    def __init__(self, handle_secret: str, realm_name: str) -> None:
        self.realm_name = realm_name
        self._handle_secret = handle_secret
        self._steps: list[_Step] = []

    def __len__(self) -> int:
        return len(self._steps)

    def __iter__(self) -> Iterator[_Step]:
        return iter(self._steps)

    def clear(self) -> None:
        """Remove all messages without sending them."""
        self._steps.clear()

    def publish(self, channel: str, value: Any, **options: Any) -> None:
        """Add a publication."""
        check_name(channel)  # The node would refuse the whole request.
        self._add(_operations.publish(channel, value, options))

    def push(self, name: str, value: Any = b"", **options: Any) -> None:
        """Add a direct message."""
        check_name(name)
        self._add(_operations.push(name, value, options))

    def enqueue(
        self,
        queue: str,
        value: Any = b"",
        *,
        name: str = "",
        delay_s: float | None = None,
        deliver_at: int | datetime | None = None,
        cancel_key: str = "",
        track: bool = False,
        handle_secret: str = "",
        **options: Any,
    ) -> None:
        """Add a job."""
        secret = handle_secret or (self._handle_secret if track else "")
        self._add(_operations.enqueue(queue, value, name, delay_s, deliver_at, cancel_key, track, secret, options))

    def _add(self, operation: Operation[Result]) -> None:
        request = next(operation)
        # It is encoded now, because the application may change its value before the batch is sent.
        fields = msgspec.Raw(encode_request(request.fields))
        self._steps.append(_Step(msgspec.json.encode({request.operation: fields}), operation))


class BatchSending:
    """The requests and results of one call of ``send``. It takes the messages out of ``batch``."""

    def __init__(self, batch: Batch, realm_name: str) -> None:
        realm = choose_realm(realm_name, batch.realm_name)
        self._address = {"realm": realm} if realm else {}
        self._steps = list(batch)
        batch.clear()
        self._current: list[_Step] = []
        self._results: list[Result | errors.RelayError] = []

    def requests(self) -> Iterator[Request]:
        """Yield each request. The caller must pass its outcome to ``read_reply`` or ``fail``."""
        while len(self._results) < len(self._steps):
            start = len(self._results)
            self._current = []
            size = 0
            for step in self._steps[start : start + STEPS_MAX]:
                size += len(step.request)
                if self._current and size > REQUEST_BYTES:
                    break
                self._current.append(step)
            yield Request("batch", {**self._address, "steps": [msgspec.Raw(step.request) for step in self._current]})

    def read_reply(self, reply: dict[str, Any]) -> None:
        """Take the results of the latest request."""
        for step, stepped in zip(self._current, reply["replies"], strict=True):
            ((kind, fields),) = stepped.items()
            self._results.append(_error_of(fields) if kind == "error" else _finish(step.operation, fields))

    def fail(self, error: errors.RelayError) -> None:
        """Give up after the latest request has failed as a whole, so that no later message overtakes its messages."""
        self._results += [error] * len(self._current)
        # With a wrong key, for example, a retry of the rest would be in vain too.
        is_temporary = error.temporary or not isinstance(error, errors.Unauthenticated | errors.Denied)
        reason = f"not sent, because an earlier request has failed: {error}"
        not_sent = errors.Unavailable(reason, temporary=is_temporary, outcome="not_done")
        self._results += [not_sent] * (len(self._steps) - len(self._results))

    def results(self) -> list[Result]:
        """Return the results, or raise ``BatchError``."""
        failures = [result for result in self._results if isinstance(result, errors.RelayError)]
        if failures:
            error = BatchError(
                f"{len(failures)} of {len(self._results)} messages have failed; the first: {failures[0]}"
            )
            error.results = self._results
            raise error from failures[0]
        return [result for result in self._results if not isinstance(result, errors.RelayError)]


def _finish(operation: Operation[Result], reply: dict[str, Any]) -> Result:
    try:
        operation.send(reply)
    except StopIteration as end:
        result: Result = end.value
        return result
    raise AssertionError("a message takes one request")


def _error_of(failed: dict[str, Any]) -> errors.RelayError:
    temporary = failed.get("temporary", False)
    return errors.from_wire(failed["code"], failed["detail"], temporary=temporary, outcome=failed["outcome"])
