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

from relay.app.application import HANDLER_EXCEPTIONS, Application
from relay.app.arguments import ArgumentDecoder
from relay.app.arguments import encode as encode
from relay.app.context import Context
from relay.app.context import check_plain as check_plain
from relay.app.decorators import Decorated, F, alias, call, pull, push, route, unknown
from relay.app.providers import Method, Route, UnknownRoutes
from relay.app.replies import BEHIND_CHECK_S, GIVE_WAY_S, QUEUED_BYTES_MAX, REPLIES_PER_TURN_MAX, Reply
from relay.app.routing import RouteSpec
from relay.app.routing import marks_of as marks_of
from relay.app.routing import routes_of as routes_of
from relay.app.settings import PluginSettings, Secret
from relay.app.tasks import singleton
from relay.hosting.asyncio_choice import use_asyncio
from relay.hosting.threads import run_in_thread
from relay.interfaces import INode as INode

# The names that are imported "as" themselves are here for programs from the time when the whole module was public.
__all__ = [
    "BEHIND_CHECK_S",
    "GIVE_WAY_S",
    "HANDLER_EXCEPTIONS",
    "QUEUED_BYTES_MAX",
    "REPLIES_PER_TURN_MAX",
    "Application",
    "Arguments",
    "Context",
    "Decorated",
    "F",
    "Found",
    "Method",
    "PluginSettings",
    "Reply",
    "Route",
    "Secret",
    "UnknownRoutes",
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

# The names in 0.1 and 0.2.
Arguments = ArgumentDecoder
Found = RouteSpec
