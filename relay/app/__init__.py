"""Application handlers: classes whose methods handle calls and one-way pushes inside the node.

    class Home:                                  prefix "group" ─▶ group.home.test, group.home.count, group.home.ask
        def test(self, text: str) -> str
        async def count(self, upto: int): yield …            streams several replies
        async def ask(self, ctx: Context) -> str             calls back to the client: await ctx.call("name?")

    call ─▶ arguments from the body ─▶ method ─┬─ result ─────────────────▶ reply
                                               ├─ suspended coroutine ────▶ reply (cancelled if the call is)
                                               └─ asynchronous generator ─▶ progressive replies, final reply

The first diagram shows a handler class and the route names that it gets with the prefix "group". The second shows how a
method's result becomes the reply.

``relay.hosting`` runs the method: in a context of its own, and as an asyncio task if it is a coroutine and its plugin
has ``@use_asyncio``. If a handler raises a ``RelayError``, the caller receives that error and its code. Use
``ApplicationError`` for your own errors. Any other exception is logged with its traceback and reported as ``internal``.
See ``docs/guides/plugins.md``.

Modules:
    application  registers the handlers, and passes calls and pushes to them
    providers    presents the handlers to the core
    decorators   ``@call``, ``@push``, ``@route``, ``@alias`` and ``@unknown``
    routing      maps the methods of a handler object to route names
    arguments    decodes a body into a method's arguments, and encodes its result
    parameters   inspects a method's parameters
    unknown_arguments
                 reports the keys of a body that a key-value procedure does not take
    results      chooses how a handler's results are sent
    type_checks  finds the annotations that relay cannot honour
    schemas      collects the JSON Schemas of the annotations, and names their types
    schema_writer, pydantic_schemas    write one such schema
    schema_graph                       compares schemas, and follows their references
    schema_examples, pattern_examples  make up a value that fits a schema
    replies      sends the result, as one reply or as a stream
    context      the ``Context`` argument, which gives access to the caller and to other clients
    settings     a plugin's typed settings
    tasks        the ``@singleton`` decorator
"""

from relay.app.application import Application
from relay.app.context import Context
from relay.app.decorators import alias, call, pull, push, route, unknown
from relay.app.providers import Method
from relay.app.replies import Reply
from relay.app.settings import PluginSettings, Secret
from relay.app.tasks import singleton
from relay.hosting.asyncio_choice import use_asyncio
from relay.hosting.threads import run_in_thread

__all__ = [
    "Application",
    "Context",
    "Method",
    "PluginSettings",
    "Reply",
    "Secret",
    "alias",
    "call",
    "pull",
    "push",
    "route",
    "run_in_thread",
    "singleton",
    "unknown",
    "use_asyncio",
]
