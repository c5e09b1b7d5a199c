"""Compares histories, last values and deliveries with the model."""

from functools import partial
from typing import NamedTuple

from relay.test.support.stores.client import body_of
from relay.test.support.stores.comparison import ARRIVAL_S, Comparison, Sent, answer_of, compare
from relay.test.support.stores.model import CHANNEL_RULES, Channel
from relay.test.support.stores.nodes import milliseconds
from relay.wire import kinds


class Request(NamedTuple):
    channel: str
    value: str | None
    is_retained: bool
    ttl_ticks: int
    key: str


class Receipt(NamedTuple):
    epoch: str
    offset: int
    is_repeated: bool


class Channels(Comparison):
    def __init__(self, sessions, clock, tag):
        super().__init__(sessions, clock, tag)
        self._channels = {f"{name}.{tag}": Channel(rule) for name, rule in CHANNEL_RULES.items()}
        self._positions = {}
        self._changed = set()
        self._expected_events = []
        sessions.listener.request("subscribe", f"*.{tag}")

    def close(self):
        self.sessions.listener.request("unsubscribe", f"*.{self.tag}")
        self.sessions.listener.take_inbound()

    def _send(self, request, way, elsewhere):
        writer = self.writer(elsewhere)
        fields = {"ttl_ms": milliseconds(request.ttl_ticks), "idempotency_key": request.key}
        if way == "frame":
            flags = kinds.RETAINED if request.is_retained else 0
            reply = writer.request("publish", request.channel, request.value, flags=flags, **fields)
            return Receipt(reply.get(kinds.EPOCH), reply.get(kinds.OFFSET), reply.get(kinds.REPEATED, False))

        fields |= {"channel": request.channel, "body": request.value, "retained": request.is_retained}
        fields = {name: value for name, value in fields.items() if value is not None}
        if way == "batch":
            result = writer.call("$admin.batch", steps=[{"publish": fields}])["replies"][0]["publish"]
        else:
            result = writer.call("$admin.publish", **fields)
        return Receipt(result.get("epoch"), result.get("offset"), result.get("repeated", False))

    def _record(self, name, value, is_retained, ttl_ticks):
        self._channels[name].publish(value, is_retained, ttl_ticks)
        self._expected_events.append((name, value))
        self._changed.add(name)

    def publish(self, rule, value, is_retained, ttl_ticks, key, way):
        name = f"{rule}.{self.tag}"
        channel = self._channels[name]
        request = Request(name, value, is_retained, ttl_ticks, key)
        receipt = self._send(request, way, elsewhere=False)
        if channel.rule.history is not None:
            self._check_position(name, receipt)
            if key:
                self.sent.append(Sent(self.now, request, receipt))
        self._record(name, value, is_retained, ttl_ticks)

    def _check_position(self, name, receipt):
        previous = self._positions.get(name)
        self._positions[name] = receipt
        if previous is None:
            return
        if self._channels[name].may_restart and receipt.epoch != previous.epoch:
            compare("first position of an epoch", (1, False), (receipt.offset, receipt.is_repeated))
        else:
            compare("position", Receipt(previous.epoch, previous.offset + 1, False), receipt)

    def broadcast(self, value):
        self.sessions.writer.call("$admin.broadcast", channels=list(self._channels), body=value)
        self._positions.clear()  # The reply has none.
        for name in self._channels:
            self._record(name, value, is_retained=False, ttl_ticks=0)

    def leave_will(self, rule, value):
        name = f"{rule}.{self.tag}"
        client = self.sessions.log_in(0, user="mortal")
        client.request("will", name, value, flags=kinds.RETAINED)
        client.disconnect()
        self._positions.pop(name, None)
        self._record(name, value, is_retained=True, ttl_ticks=0)

    def delete_last_value(self, rule):
        name = f"{rule}.{self.tag}"
        if self._channels[name].last_values():
            self.sessions.writer.call("$admin.retained.delete", channel=name)
            self._positions.pop(name, None)
            self._record(name, None, is_retained=True, ttl_ticks=0)

    def repeat(self, number, way, elsewhere):
        if sent := self.pick_repeatable(number):
            receipt = self._send(sent.request, way, elsewhere)
            compare("repeated publication", (sent.result.offset, True), (receipt.offset, receipt.is_repeated))
            self._changed.add(sent.request.channel)

    def reuse_key(self, number):
        if sent := self.pick_repeatable(number):
            request = sent.request._replace(value="another value")
            compare("reused key", "conflict", answer_of(partial(self._send, request, "frame", elsewhere=False)))
            self._changed.add(request.channel)

    def purge(self, rule):
        name = f"{rule}.{self.tag}"
        self.sessions.other_writer.call("$admin.channel.purge", channel=name)
        self._channels[name].purge()
        self.sent = [sent for sent in self.sent if sent.request.channel != name]
        self._changed.add(name)

    def pass_tick(self):
        super().pass_tick()
        for name, channel in self._channels.items():
            if channel.longest_history() or channel.last_values():
                self._changed.add(name)
            channel.pass_tick()

    def check(self):
        listener = self.sessions.listener
        self.clock.run_until(lambda: len(listener.inbound) >= len(self._expected_events), ARRIVAL_S)
        while self._changed:
            name = min(self._changed)
            self._changed.remove(name)
            self._check_history(name)
            self._check_last_value(name)

        events = [(event.name, body_of(event)) for event in listener.take_inbound()]
        compare("events", sorted(self._expected_events, key=str), sorted(events, key=str))
        self._expected_events = []

    def _check_history(self, name):
        channel = self._channels[name]
        if channel.rule.history is not None:
            *publications, _ = self.sessions.reader.request_all("history", name)
            values = [body_of(publication) for publication in publications]
            count = max(len(values), len(channel.history()))
            compare("history", channel.longest_history()[-count:] if count else [], values)

    def _check_last_value(self, name):
        reader = self.sessions.reader
        expected = self._channels[name].last_values()
        *values, _ = reader.request_all("last_values", f"*.{self.tag}")
        compare("last value by pattern", expected, [body_of(value) for value in values if value.name == name])

        reader.request("subscribe", name, {"retained": True})
        self.clock.run_until(lambda: len(reader.inbound) >= len(expected), ARRIVAL_S / 4)
        reader.request("unsubscribe", name)
        compare("last value for a subscriber", expected, [body_of(event) for event in reader.take_inbound()])
