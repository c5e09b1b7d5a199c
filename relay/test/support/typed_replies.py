"""Observes what a node sends and describes for a generated type."""

import json
import sys
from collections.abc import AsyncIterator
from types import ModuleType

import msgspec
from twisted.internet.task import Clock

from relay.admin.rest.application_openapi import build_document
from relay.app import Application, route
from relay.config import Handlers
from relay.core.metrics import Metrics
from relay.errors import ConfigError
from relay.test.support.fakes_app import FakeNode, FakeResponder
from relay.test.support.fixtures.app import lone_session
from relay.test.support.fixtures.in_process import InProcessCase
from relay.wire import kinds
from relay.wire.message import Message


class TypedApplication:
    """Handlers for given types."""

    def __init__(self):
        self.application = Application(FakeNode(), Handlers(), Clock(), Metrics())

    def add(self, name, function):
        self.application.add(route("")(type("Typed", (), {name: function}))())

    def add_result(self, name, annotation, value=None):
        def give(self, number: int) -> annotation:
            return value

        self.add(name, give)

    def add_stream(self, name, annotation, value):
        async def stream(self) -> AsyncIterator[annotation]:
            yield value

        self.add(name, stream)

    def add_argument(self, name, annotation):
        """Add a procedure that takes the type, and return whether a handler can do so."""

        def take(self, value: annotation) -> None:
            pass

        try:
            self.add(name, take)
        except ConfigError:
            return False
        return True

    def call(self, name, body=b"1", codec=kinds.JSON):
        answer = FakeResponder()
        self.application.providers()[name].pull(lone_session(), Message(kinds.PULL, name, body, codec, 0, 1), answer)
        return answer

    def reply(self, name, codec=kinds.JSON):
        """Return the body of the first reply as Latin-1, and its codec, or None if the call fails."""
        answer = self.call(name, b"1" if codec == kinds.JSON else msgspec.msgpack.encode(1), codec)
        return None if answer.error else [answer.replies[0][0].decode("latin-1"), answer.replies[0][1]]

    def describe(self):
        return json.loads(json.dumps(build_document(self.application.methods_by_procedure())))


def request_of(document, name):
    return document["paths"][f"/call/{name}"]["post"]["requestBody"]["content"].get("application/json")


def result_schema_of(document, name):
    response = document["paths"][f"/call/{name}"]["post"]["responses"]["200"]
    return response["content"]["application/json"]["schema"]["properties"].get("body", {})


class TypedNodeCase(InProcessCase):
    def start_with(self, **sections):
        self.start(handlers={"discover": False}, queues=[{"pattern": "**"}], **sections)
        self.client = self.connect()

    def run_job(self, handler, worker=None, **options):
        """Return the last status of a tracked job."""

        async def run():
            async with (worker or self.client).consume("jobs", handler, track=True, **options):
                queued = await self.client.enqueue("jobs", track=True)
                return [status async for status in self.client.follow_job(queued.handle)][-1]

        return self.wait(run())

    def observe(self, source):
        """Return the replies for an example's value, by the way in which it is sent, and the description."""
        module = sys.modules["generated"] = ModuleType("generated")
        exec(source, vars(module))
        self.typed = TypedApplication()
        self.typed.add_result("give", module.Annotation, module.value)
        self.typed.add_stream("stream", module.Annotation, module.value)
        self.typed.add_argument("take", module.Annotation)

        async def work(job) -> module.Annotation:
            return module.value

        status = self.run_job(work)
        replies = {
            "json": self.typed.reply("give"),
            "msgpack": self.typed.reply("give", kinds.MSGPACK),
            "stream": self.typed.reply("stream"),
            "job": [json.dumps(status.result), kinds.JSON] if status.state == "done" else None,
        }
        return replies, self.typed.describe()
