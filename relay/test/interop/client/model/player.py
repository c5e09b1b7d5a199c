"""Performs the steps of one sequence. Each public method after ``take_step`` is a step."""

import asyncio
import time
from collections import defaultdict
from dataclasses import dataclass, field

from relay import errors
from relay.test.interop.client.model import steps
from relay.test.interop.client.model.deployment import FOREVER_S
from relay.test.interop.client.model.network import Network
from relay.test.interop.client.model.program import LEAVES, Program
from relay.test.interop.client.model.tokens import Issuer
from relay.test.support.polling import holds_within

STEP_S = 10
"""The longest that a step waits for an effect that it expects. The sequence then continues without it."""
GLANCE_S = 0.03
"""The time that a step allows for an effect that it cannot observe."""
HASTY_MS = 1000
STEPS_PER_STAGE = 2
CHANNELS = {"pattern": "topic.a", "topic": "topic.a", "retained": "state"}
"""The channel that each variant of ``subscribe`` receives, unless it is ``log``."""
KEPT_MAX = 64
"""The JavaScript client's limit of unacknowledged frames, if the nodes resume no sessions."""
ABORTABLE = ("call", "call_stream", "publish", "set_info", "set_will", "bind", "refresh", *LEAVES, *LEAVES.values())


@dataclass
class IncomingCall:
    """A call from the observer to the program's procedure."""

    value: dict
    task: asyncio.Task | None = None
    replies: list = field(default_factory=list)
    error: errors.RelayError | None = None


class Player:
    """One sequence in one client. All of its names contain ``name``, which is also its device.

    Attributes:
        taken: When each kind of step was first taken, by its word without ``&``.
        performed: The words of the steps that have sent the driver a command.
        fed: The values that the observer has published, by channel.
        jobs: The offsets of the jobs that the observer has stored, by value.
        told_of_close: The sessions that the client could reach when the program closed it.
    """

    def __init__(self, deployment, driver, name, sequence, restart=None):
        self.deployment = deployment
        self.name = name
        self.sequence = sequence
        self.program = Program(driver, name, self._on_question)
        self.network = Network(node.web for node in deployment.nodes)
        self.issuer = Issuer(self.program, self.network, "short-tokens" in sequence)
        self.taken = {}
        self.performed = {"connect"}
        self.fed = defaultdict(list)
        self.jobs = {}
        self.incoming_calls = []
        self.told_of_close = set()
        self._restart = restart
        self._holds_handlers = True

    async def play(self):
        """Take all steps, and then end the faults."""
        await self.network.start()
        await self._connect()
        for index, word in enumerate(self.sequence):
            if "restart" in self.taken and index % STEPS_PER_STAGE == 0:
                await self._restart.wait_for_next_stage()
            if word not in steps.SETTINGS:
                await self.take_step(word)

        if self._restart is not None:
            await self._restart.finished.wait()
        self.issuer.recover()
        await self.take_step("recover")
        self.network.reset_abandoned_links()
        await self.issuer.outlast_short_tokens()

    def release_handlers(self):
        """Let all handlers return, the oldest first, and later ones at once."""
        self._holds_handlers = False
        for question in self.program.unanswered("called", "job"):
            self.program.answer(question, "return")
        for call in self.program.sent("call", "call_stream"):
            self.deployment.replies[tuple(call.value)].set()

    async def clean_up(self):
        self.release_handlers()
        self.issuer.recover()
        for call in self.incoming_calls:
            call.task.cancel()
        self._send_close()
        self._send_close()  # In Python, only the second call closes at once.
        await self._ping()
        await self.network.stop()
        await self.deployment.operate("session.end", device=self.name)
        if self.program.sent("join_room"):
            await self.deployment.close_room(f"table.{self.name}")
        self.program.detach()

    async def list_sessions(self, **filters):
        page = await self.deployment.operate("session.list", device=self.name, **filters)
        return page["sessions"]

    async def _connect(self):
        options = {"asks_token": True}
        login = None
        if "token-function" not in self.sequence:
            login, token = self.issuer.issue_for_login()
            options = {"token": token}
        if self.program.language == "javascript" and not self.deployment.resumes:
            options["kept_max"] = KEPT_MAX
        if "early" in self.sequence:
            self.network.admit_until("hello")
        self.program.send(
            "connect",
            login,
            url=f"ws://127.0.0.1:{self.network.port}/ws",
            device=self.name,
            keep_trying=True,
            timeout_ms=FOREVER_S * 1000,
            request_timeout_ms=HASTY_MS if "hasty" in self.sequence else FOREVER_S * 1000,
            heartbeat_ms=HASTY_MS if "watchful" in self.sequence else 0,
            **options,
        )
        if "early" in self.sequence:
            await self._wait_for_held_welcome()
            return
        await self.recover()
        if self.issuer.is_short_lived and login is None:
            await self.demand_token()  # The first token is a lasting one.

    def _on_question(self, question):
        if question.kind == "token":
            self.issuer.answer(question)
        elif not self._holds_handlers:
            self.program.answer(question, "return")

    @property
    def _has_client(self):
        """Only JavaScript hands out a client before its first welcome."""
        return self.program.language == "javascript" or self.program.connection.has_succeeded

    @property
    def _is_online(self):
        return self.network.is_healthy and self.program.is_connected and not self.program.is_closed

    async def _ping(self):
        ping = self.program.send("ping")
        await self.program.wait(lambda: not ping.is_pending, STEP_S)

    async def _expect(self, condition):
        """Wait for the effect of a step, unless a fault may prevent it."""
        await self.program.wait(lambda: condition() or not self._is_online, STEP_S)
        if not condition():
            await self._glance()

    async def _glance(self):
        await self._ping()
        await asyncio.sleep(GLANCE_S)

    async def _wait_for_held_welcome(self):
        def is_held():
            return self.program.is_closed or any(link.to_near.is_holding for link in self.network.client_links)

        await holds_within(STEP_S, is_held, interval_s=0.1)

    def _choose_handle(self, op, which):
        """Return the oldest or ``newest`` handle that is in effect, or the newest that has ``ended``, or None."""
        handles = self.program.held(op)
        if which == "ended":
            handles = [each for each in self.program.sent(op) if each.has_succeeded and each.has_ended]
        return handles[-1 if which else 0] if handles else None

    def _leave(self, op, which):
        handle = self._choose_handle(op, which)
        if handle is None:
            return None
        request = self.program.send(LEAVES[op], handle=handle.tick)
        handle.left_at = min(handle.left_at, request.tick)
        return request

    def _send_close(self, how=""):
        if self._has_client:
            return self.program.send("close", value=how)
        self.program.connection.is_aborted = True
        self.program.send("abort", handle=self.program.connection.tick)
        return self.program.connection

    async def _finish_handler(self, kind, ending):
        for question in self.program.unanswered(kind)[:1]:
            self.program.answer(question, ending)
            await self._glance()

    async def take_step(self, word):
        name, arguments, waits = steps.parse(word)
        began_at = self.program.tick()
        self.program.transcript.append((word, f"(at {time.time() % 1000:.2f})"))
        self.taken.setdefault(word.removesuffix("&"), began_at)

        if name in steps.OPERATION_NAMES:
            await self._operate(name, arguments, waits)
        else:
            await getattr(self, name)(*arguments)
        if any(each.tick > began_at and each.op != "ping" for each in self.program.requests.values()):
            self.performed.add(word.removesuffix("&"))

    async def _operate(self, name, arguments, waits):
        if not self._has_client:
            await self.recover()
        request = getattr(self, name)(*arguments) if self._has_client else None
        if request is None or not waits:
            return
        if name == "call":
            await self._glance()  # The reply is a step of its own.
        else:
            await self._expect(lambda: not request.is_pending)

    # --- The program's operations. Each returns its request, or None if it does not apply. ---

    def subscribe(self, variant="", topic_replay=""):
        """Subscribe. The variant ``topic`` is for the channel that the variant ``pattern`` matches too."""
        channel = "topic.*" if variant == "pattern" else CHANNELS.get(variant, "log")
        replay = topic_replay if variant in ("pattern", "topic", "token") else variant
        info = self.program.tick()
        name = f"{self.name}.{channel}"
        return self.program.send("subscribe", info, name=name, value=info, replay=replay, asks_token=variant == "token")

    def unsubscribe(self, which=""):
        return self._leave("subscribe", which)

    def set_info(self, which=""):
        handle = self._choose_handle("subscribe", which)
        if handle is None:
            return None
        info = self.program.tick()
        return self.program.send("set_info", info, handle=handle.tick, value=info)

    def register(self):
        return self.program.send("provide", name=f"{self.name}.procedure")

    def unregister(self, which=""):
        return self._leave("provide", which)

    def consume(self):
        return self.program.send("consume", name=f"{self.name}.queue", waits=True)

    def stop(self, which=""):
        return self._leave("consume", which)

    def join_room(self, method="join_or_create"):
        if self.program.language == "go":
            return None
        return self.program.send("join_room", name=f"table.{self.name}", method=method, value=self.program.tick())

    def leave_room(self, which=""):
        return self._leave("join_room", which)

    def publish(self, no_ack=""):
        return self.program.send("publish", name=f"{self.name}.own", value=self.program.tick(), no_ack=bool(no_ack))

    def call(self, stream=""):
        op, procedure = ("call_stream", "echo_twice") if stream else ("call", "echo")
        return self.program.send(op, name=procedure, value=[self.name, self.program.tick()])

    def bind(self, back=""):
        if self.program.language == "go":
            return None
        login, token = self.issuer.issue(self.issuer.user if back else f"{self.name}-carol")
        return self.program.send("bind", login, value=token)

    def refresh(self, narrow=""):
        """Present a new token. A narrow one makes the node end all subscriptions, registrations and consumers."""
        binds = self.program.sent("bind")
        claims = {"permissions": {"publish": ["**"], "call": ["**"]}} if narrow else {}
        login, token = self.issuer.issue(binds[-1].meaning.user if binds else self.issuer.user, **claims)
        return self.program.send("refresh", login, value=token)

    def will(self, none=""):
        if self.program.language == "go":
            return None
        name, value = ("", None) if none else (f"{self.name}.will", self.program.tick())
        return self.program.send("set_will", value, name=name, value=value, delay_ms=FOREVER_S * 1000)

    # --- The program's other steps ---

    async def abort(self):
        """Give up the newest request that is pending."""
        ops = ("call", "call_stream") if self.program.language == "javascript" else ABORTABLE
        pending = [request for request in self.program.sent(*ops) if request.is_pending and not request.is_aborted]
        for request in pending[-1:]:
            request.is_aborted = True
            self.program.send("abort", handle=request.tick)
            await self._glance()

    async def chatter(self):
        """Publish more messages, one after another, than the client keeps without an acknowledgement."""
        for _ in range(KEPT_MAX + 1):
            if not self._is_online or not self._has_client:
                return
            request = self.program.send("publish", name="round_trip", value=0)
            await self._expect(lambda request=request: not request.is_pending)

    async def answer(self, ending="return"):
        """Finish the oldest handler of a call, whichever session it began in."""
        await self._finish_handler("called", ending)

    async def work(self, ending="return"):
        """Finish the oldest handler of a job, whichever session it began in."""
        await self._finish_handler("job", ending)

    async def close(self, how=""):
        """Close the client. If it has a link, that link then delivers what it holds."""
        is_link_stable = not {"watchful", "short-tokens", "restart"} & set(self.sequence)
        links = self.network.client_links
        if is_link_stable and links and not self.network.has_abandoned_links:
            self.told_of_close = {each["session"] for each in await self.list_sessions(state="connected")}

        request = self._send_close(how)
        await self._ping()
        if links or how == "drain":
            self.network.repair()
        self.release_handlers()
        await self.program.wait(lambda: not request.is_pending, STEP_S)
        if request.op == "connect" and request.has_succeeded:
            self._send_close(how)  # The welcome came before the abort.

    # --- Other clients and the operator ---

    async def feed(self):
        """Publish to each channel that the sequence subscribes to."""
        subscribes = [arguments for name, arguments, _ in map(steps.parse, self.sequence) if name == "subscribe"]
        for channel in sorted({CHANNELS.get("".join(arguments[:1]), "log") for arguments in subscribes}):
            name = f"{self.name}.{channel}"
            value = self.program.tick()
            await self.deployment.publish(name, value, flags=[] if channel == "log" else ["retained"])
            self.fed[name].append(value)
        await asyncio.sleep(0.002)  # The node orders publications and later subscriptions by whole milliseconds.

    async def enqueue(self):
        value = self.program.tick()
        self.jobs[value] = await self.deployment.enqueue(f"{self.name}.queue", value)
        if self.program.held("consume"):
            await self._expect(lambda: any(event.value == value for event in self.program.events("job")))

    async def ask(self, stream=""):
        """Call the program's procedure."""
        call = IncomingCall({"tick": self.program.tick(), "streams": bool(stream)})

        async def collect_replies():
            observer = self.deployment.observer
            try:
                async with observer.call_stream(f"{self.name}.procedure", call.value, timeout_s=FOREVER_S) as replies:
                    async for reply in replies:
                        call.replies.append(reply.value)
            except errors.RelayError as error:
                call.error = error

        def has_arrived():
            return call.task.done() or any(event.value == call.value for event in self.program.events("called"))

        call.task = asyncio.create_task(collect_replies())
        call.task.add_done_callback(lambda _: self.program.notify())
        self.incoming_calls.append(call)
        await self._expect(has_arrived)

    async def hang_up(self):
        """Cancel the oldest unanswered call to the program's procedure."""
        for call in [call for call in self.incoming_calls if not call.task.done()][:1]:
            call.task.cancel()
            await self._glance()

    async def reply(self):
        """Answer the program's oldest unanswered call, even if the program has given it up."""
        for call in self.program.sent("call", "call_stream"):
            may_reply = self.deployment.replies[tuple(call.value)]
            if not may_reply.is_set():
                may_reply.set()
                await self._expect(lambda call=call: not call.is_pending)
                return

    async def evict(self):
        # The model's eviction ends only the subscriptions that the node has, and not those that a client restores.
        user = self.issuer.user
        await self.deployment.operate("channel.remove", channel=f"{self.name}.log", user=user, keep_tokens=True)
        await self._glance()

    async def log_out(self):
        """Revoke all of the user's tokens, if the program can log in again, and has not passed any to ``bind``."""
        has_fixed_tokens = {"bind", "refresh"} & {steps.parse(word)[0] for word in self.sequence}
        if "token-function" not in self.sequence or has_fixed_tokens or not self._is_online:
            return
        # A token that is on its way at a logout is refused, and a client does not replace a new token.
        await self._expect(lambda: not any(each.is_pending for each in self.program.sent("connect", "subscribe")))
        await self.deployment.operate("token.revoke", user=self.issuer.user, issuer_time_us=time.time_ns() // 1000)
        session_count = self.program.session_count
        await self.program.wait(lambda: self.program.session_count > session_count, STEP_S)
        await self._glance()

    async def switch_user(self):
        """Make the token function return another user's tokens."""
        if "token-function" in self.sequence and self.program.session_count:
            await self._glance()
            self.issuer.user = f"{self.name}-bob"

    async def demand_token(self):
        await self.deployment.operate("session.refresh", device=self.name, within_s=FOREVER_S)
        await self._glance()

    async def expire(self):
        """Let the tokens expire while the token functions hang. The operator ends a login that would last."""
        self.issuer.is_down = True
        if self.issuer.is_short_lived:
            await self.issuer.outlast_short_tokens()
        elif "token-function" in self.sequence:
            await self.deployment.operate("session.refresh", device=self.name, within_s=0)
        await self._glance()
        self.issuer.recover()

    # --- Faults and repairs ---

    async def cut(self, only_client=""):
        self.network.cut(tells_node=not only_client)
        await self.program.wait(lambda: not self.program.is_connected or self.program.is_closed, STEP_S)

    async def half_open(self, direction=""):
        self.network.stall(direction)

    async def lose(self):
        """Cut the network and end the session, as the end of its resume window would."""
        await self.cut()
        await self.deployment.operate("session.end", device=self.name)

    async def time_out(self):
        """Wait until a hasty client has given up its requests, and a watchful one its half-open link."""
        if "hasty" in self.sequence:
            await self.program.wait(lambda: not self.program.pending(), 4 * HASTY_MS / 1000)
        if "watchful" in self.sequence and not self.network.is_healthy:
            await self.program.wait(lambda: not self.program.is_connected, 4 * HASTY_MS / 1000)

    async def reconnect(self, moment):
        """Begin a new connection, which stalls after the client's ``hello`` or after the ``welcome``."""
        if self.network.client_links:
            await self.cut()
        self.network.admit_until(moment)
        if moment == "hello":
            await self._wait_for_held_welcome()
        else:
            await self.program.wait(lambda: self.program.is_connected or self.program.is_closed, STEP_S)

    async def recover(self):
        """Repair the network, and wait until the client is back."""
        self.network.repair()
        await self.program.wait(lambda: (self._is_online and self._has_client) or self.program.is_closed, STEP_S)
        await self._glance()

    async def restart(self):
        self._restart.arrive()
        await self._restart.wait_for_next_stage()
