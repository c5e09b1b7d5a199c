"""The operations of Majula's API that need no session.

They serve both HTTP requests and WebSocket messages, which Majula calls packages.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final

import attrs
import msgspec
from msgspec import UNSET, DecodeError
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay import errors
from relay.admin.auth import PERMISSIONS
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.router_requests import RouterRequester
from relay.admin.schema import messages, procedures
from relay.admin.schema.base import PAGE_MAX
from relay.compat.majula.http.groups import RaftGroupApi, key_response
from relay.compat.majula.protocol import names, packages
from relay.compat.majula.protocol.builtin_functions import ALL_FUNCTIONS, BUILTIN_FUNCTIONS, list_functions
from relay.compat.majula.protocol.client import Done
from relay.compat.majula.protocol.packages import Args, require_strings
from relay.config.majula import Majula
from relay.core.authorization import allows_everything, is_allowed
from relay.core.rpc.system_access import SystemProcedureGuard
from relay.core.sessions.internal_session import SEQ
from relay.dialects.payloads import is_json
from relay.wire import kinds
from relay.wire.bodies import check_nesting
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.compat.majula.service import MajulaService
    from relay.compat.majula.signaled_links import SignaledLinks
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.keys.raft_elections import RaftElections

log = Logger()

JOIN: Final = "join_raft_learner"
JOIN_FAST: Final = "join_raft_learner_with_fast_sync"
LEAVE: Final = "leave_raft_learner"
LEARNER_PATHS: Final = (JOIN, JOIN_FAST, LEAVE)
CONNECT: Final = "connect_to_node"
METHODS: Final = {
    "PUT_IN_GROUP": "raft/put",
    "DELETE_FROM_GROUP": "raft/delete",
    "GET_FROM_GROUP": "raft/get",
    "JOIN_ELECTION": "elect/join",
    "GIVEUP_ELECTION": "elect/giveup",
    "LEAVE_ELECTION": "elect/leave",
    "GET_ELECTION_STATUS": "elect/status",
    "CONNECT_TO_NODE": CONNECT,
    "JOIN_RAFT_LEARNER": JOIN,
    "JOIN_RAFT_LEARNER_WITH_FAST_SYNC": JOIN_FAST,
    "LEAVE_RAFT_LEARNER": LEAVE,
    "REGISTER_NGINX_FRP_AND_RUN": "map/start",
    "UNREGISTER_NGINX_FRP": "map/stop",
    "UPLOAD_FILE": "upload",
    "DOWNLOAD_FILE": "download",
    "START_FRP_LISTENER_WITHOUT_REGISTRATION": "frp",
    "REGISTER_FRP": "frp/register",
    "REGISTER_FRP_WITH_ADDR": "frp/register",
    "START_FRP_LISTENER_WITH_REGISTRATION": "frp/start",
    "START_FRP_LISTENER_WITH_LOCAL_ADDR": "frp/start",
}
"""Maps the method of each WebSocket message (a "package" in Majula) to the equivalent HTTP path."""
NODE_PATHS: Final = frozenset((*METHODS.values(), "map", "map/list")) - {"frp/register", "frp/start"}
ADMIN_PATHS: Final = ("frp", "upload", "download", "map")
"""The API paths that give access to other hosts or to files.

They require the role ``admin``, as relay's own ``tunnel.open`` does.
"""


class MajulaOperations:
    """Runs Majula's API operations for a node. Every method may raise ``RelayError``.

    Args:
        elections: Returns the node's elections. See ``RaftGroupApi``.
        service: Returns the service that runs the links, or None if ``majula.token`` is not set.
    """

    def __init__(
        self,
        hub: Hub,
        router: Router,
        dispatcher: AdminDispatcher,
        elections: Callable[[], RaftElections],
        service: Callable[[], MajulaService | None],
    ) -> None:
        self.hub = hub
        self._service = service
        self._router = router
        self._dispatcher = dispatcher
        self._requester = RouterRequester(hub)
        self._groups = RaftGroupApi(self._call_procedure, elections, lambda: self.config)

    @property
    def config(self) -> Majula:
        """The current ``majula`` section."""
        return self.hub.config.majula

    async def publish(self, caller: Caller, topic: str, text: str) -> None:
        """Publish ``text`` to a topic, as JSON if it parses as JSON."""
        data = text.encode()
        request = messages.Publish(
            channel=names.channel_of(topic), data=data, codec="json" if is_json(data) else "text"
        )
        await self._dispatcher.execute(messages.PUBLISH, request, caller)

    async def send(self, caller: Caller, node: str, client: str, text: str) -> None:
        """Send a private message. It is not an error if the client is offline."""
        push = packages.build_push(self.config.node, node, client, text, SEQ)
        request = messages.Push(name=push.name, user=push.get(kinds.USER), body=text)
        try:
            await self._dispatcher.execute(messages.PUSH, request, caller)
        except errors.NoReceiver:
            return

    async def call(self, caller: Caller, node: str, provider: str, function: str, args: Args) -> object:
        """Call a provider's function and return its result."""
        config = self.config
        is_builtin = (node, provider) == (config.node, names.INIT)
        if is_builtin and function == ALL_FUNCTIONS:
            return await self.call_builtin(caller, function, args)

        message = packages.build_call(config, node, provider, function, args, SEQ)
        request = messages.Call(
            name=message.name,
            user=message.get(kinds.USER, ""),
            deadline_ms=message.get(kinds.DEADLINE_MS),
            metadata=message.get(kinds.METADATA, {}),
            body=args,
        )
        try:
            reply = await self._dispatcher.execute(messages.CALL, request, caller)
        except errors.NoProvider:
            if is_builtin and function in BUILTIN_FUNCTIONS:
                return await self.call_builtin(caller, function, args)
            raise

        result = next((value for value in (reply.body, reply.text, reply.data) if value is not UNSET), None)
        try:
            failure = packages.error_in(check_nesting(result), config.node, node)
        except DecodeError as error:
            failure = f"the result: {error}"
        if failure is not None:
            raise errors.Refused(failure)
        return result

    async def call_builtin(self, caller: Caller, function: str, args: Args) -> object:
        """Call one of ``relay.compat.majula.protocol.builtin_functions``."""
        params = msgspec.json.encode(args)
        if function == ALL_FUNCTIONS:
            provider = str(args.get("rpc_provider", names.INIT))
            return msgspec.json.decode(list_functions(params, await self._callable_functions(caller, provider)))
        return msgspec.json.decode(BUILTIN_FUNCTIONS[function](params, self.config.node, self))

    def wall(self) -> float:
        """Return the Unix time, for the built-in functions."""
        return self.hub.unix_time()

    def random_bytes(self, size: int) -> bytes:
        """Return random bytes, for the built-in functions."""
        return os.urandom(size)

    async def execute(self, path: str, caller: Caller, args: Args) -> object:
        """Run one of the node-wide operations in ``NODE_PATHS``, and return the body of its HTTP response."""
        part, _, action = path.partition("/")
        if part == CONNECT:
            (node,) = require_strings(args, "target_node_id")
            self._require_signaling(caller).connect_soon(node)
            return {"status": "connecting", "target_node": node, "message": "the request was sent; see the log"}

        _authorize(caller, part)
        if part in LEARNER_PATHS:
            return await self._join_or_leave_group(part, args)
        if part in ADMIN_PATHS:
            return await self._run_admin_operation(path, caller, args)

        service = self._service()
        group = args.get("group")
        if part == "raft" and service is not None and isinstance(group, str) and group in service.learners.joined:
            (key,) = require_strings(args, "key")
            return key_response(group, key, await service.learners.execute(action, group, key, args.get("value")))

        # Majula's groups span nodes. Only a replicated store has this guard; that of a single node has a function.
        if not isinstance(self.hub.system_procedure_guards.get("$raft"), SystemProcedureGuard):
            remedy = "or join the group of linked nodes as a learner" if part == "raft" else "even of one node"
            raise errors.Unsupported(f"/majula/{path} needs a cluster section (docs/guides/key-value.md), {remedy}")
        if part == "raft":
            return await self._groups.run_key_action(action, caller, args)
        return await self._groups.run_election_action(action, caller, args)

    async def _run_admin_operation(self, path: str, caller: Caller, args: Args) -> object:
        """Run an operation on tunnels, files or the dynamic proxy, and log who requested it."""
        part, _, action = path.partition("/")
        service = self._require_links(path)
        if part == "map":
            result = service.ensure_path_maps().execute(action, args)
            fields = {key: args.get(key) for key in ("remote_node", "url")}
        else:
            result = fields = await service.outbound_streams.execute(path, args)

        if action != "list":
            log.info("{who} from {host}: {path} {said}", who=caller.name, host=caller.address, path=path, said=fields)
        return result

    async def perform(self, method: str, caller: Caller, args: Args) -> object:
        """Run one of the WebSocket methods in ``METHODS``, and return its result."""
        path = METHODS[method]
        if path == CONNECT:
            (node,) = require_strings(args, "target_node_id")
            signaling = self._require_signaling(caller)
            try:
                address = await signaling.connect(node)
                failure = ""
            except errors.RelayError as error:
                address = ""
                failure = str(error)
            return {"success": not failure, "target_node": node, "public_addr": address, "error_msg": failure}

        if path.startswith("map/"):
            args = _map_parameters(args)
        result = await self.execute(path, caller, args)
        if isinstance(result, dict):
            return result.get("result", result.get("stats"))
        return None

    async def _join_or_leave_group(self, path: str, args: Args) -> Args:
        learners = self._require_links(path).learners
        (group,) = require_strings(args, "group")
        if path == LEAVE:
            await learners.leave(group)
            return {"status": "ok", "group": group}
        await learners.join(group, fast=path == JOIN_FAST)
        result = {"status": "ok", "group": group, "dbpath": args.get("dbpath", "")}
        if path == JOIN_FAST:
            result["method"] = "fast_sync"
        return result

    def _require_links(self, path: str) -> MajulaService:
        service = self._service()
        if service is None:
            raise errors.Unsupported(f"/majula/{path} works with linked nodes, which need majula.token")
        return service

    def _require_signaling(self, caller: Caller) -> SignaledLinks:
        service = self._service()
        if service is None or service.signaling is None:
            raise errors.Unavailable("signaling client not available; set majula.signaling")
        _authorize(caller, CONNECT)
        return service.signaling

    async def _callable_functions(self, caller: Caller, provider: str) -> list[tuple[str, str]]:
        """List the provider's functions that the caller is allowed to call."""
        reader = attrs.evolve(caller, permissions=PERMISSIONS["read"])
        pattern = "*" if provider == names.INIT else names.procedure_of(provider, "") + "**"
        request = procedures.ListProcedures(pattern=pattern, limit=min(PAGE_MAX, self.config.topics_max))
        page = await self._dispatcher.execute(procedures.LIST_PROCEDURES, request, reader)

        callable_names = [entry.procedure for entry in page.procedures]
        local_names = (name for name in self.hub.local_providers if not name.startswith("$"))
        callable_names += [
            name for name in local_names if is_allowed(caller.name_permissions, "call", "procedure", name)
        ]
        return [service for service in map(names.service_of, callable_names) if service is not None]

    async def _call_procedure(self, caller: Caller, message: Message) -> Message:
        reply = self._requester.request(caller, self._router.procedures.route_call, message)
        return reply if isinstance(reply, Message) else await reply


def _authorize(caller: Caller, part: str) -> None:
    """Raise ``Denied`` unless ``caller`` may use the paths under ``/majula/PART``."""
    role = "admin" if part in ADMIN_PATHS else "operate"
    if role not in caller.permissions or not allows_everything(caller.name_permissions, "push"):
        raise errors.Denied(f"/majula/{part} needs the role {role} for all names: api.keys or api.this_machine")
    caller.require_node_wide()


def _map_parameters(args: Args) -> Args:
    """Convert the arguments of the SDK's proxy methods to the parameters of ``/map``. Raises ``BadBody``."""
    node, base = require_strings(args, "remote_node", "remote_url")
    path = args.get("mapped_path", "")
    extra = args.get("extra_args") or "null"
    conditions: Args | None = None
    if extra == "null":
        conditions = {}
    elif isinstance(extra, str):
        conditions = packages.parse_object(extra)
    if conditions is None or not isinstance(path, str):
        raise errors.BadBody("mapped_path must be a string, and extra_args a string that contains a JSON object")
    return conditions | {"remote_node": node, "url": base + path}


class WebSocketBackend:
    """Implements ``relay.compat.majula.protocol.client.ClientBackend`` for one WebSocket."""

    def __init__(self, operations: MajulaOperations, caller: Caller) -> None:
        self._operations = operations
        self._caller = caller
        self._pending_count = 0

    @property
    def config(self) -> Majula:
        """The current ``majula`` section."""
        return self._operations.config

    def perform(self, method: str, args: Args, done: Done) -> None:
        """Run the method of a WebSocket message, and pass the outcome to ``done``. Unknown methods are ignored."""
        if method in METHODS:
            self._start_operation(lambda: self._operations.perform(method, self._caller, args), done)

    def built_in(self, function: str, args: Args, done: Done, provided: bool) -> bool:
        """Start the built-in function named ``function`` and return True, or return False if there is none.

        ``provided`` is true if a procedure with the same name might be registered. In that case, the only built-in
        function that is considered is ``ALL_FUNCTIONS``.
        """
        if provided:
            is_builtin = function == ALL_FUNCTIONS
        else:
            is_builtin = function in BUILTIN_FUNCTIONS
        if is_builtin:
            self._start_operation(lambda: self._operations.call_builtin(self._caller, function, args), done)
        return is_builtin

    def _start_operation(self, work: Callable[[], Coroutine[Any, Any, object]], done: Done) -> None:
        calls_max = self._operations.hub.config.limits.pending_pulls_max
        if self._pending_count >= calls_max:
            done(errors.LimitExceeded(f"at most {calls_max} unanswered packages per client (limits.pending_pulls_max)"))
            return

        async def report() -> None:
            self._pending_count += 1
            try:
                result = await work()
            except errors.RelayError as error:
                result = error
            finally:
                self._pending_count -= 1
            done(result)

        Deferred.fromCoroutine(report()).addErrback(lambda failure: log.failure("a package of Majula failed", failure))
