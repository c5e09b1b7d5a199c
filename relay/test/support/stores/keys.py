"""Compares keys, leases, an election and the application's configuration with the model."""

from functools import partial

from relay.test.support.stores import model
from relay.test.support.stores.comparison import Comparison, Sent, answer_of, compare, pick
from relay.test.support.stores.nodes import seconds


class Keys(Comparison):
    """Numbers every write in a session, which is what an idempotency key is for messages."""

    def __init__(self, sessions, clock, tag):
        super().__init__(sessions, clock, tag)
        self._keys = model.Keys()
        self._leases = []
        self._configuration = None
        self._call = sessions.writer.call
        self._session = self._call("$raft.session_open")["session"]

    def close(self):
        self._call("$raft.session_close", session=self._session)

    def _write(self, procedure, **arguments):
        request = (procedure, arguments | {"client": self._session, "seq": len(self.sent) + 1})
        result = self._send(request, elsewhere=False)
        self.sent.append(Sent(self.now, request, result))
        return result

    def _send(self, request, elsewhere):
        procedure, arguments = request
        return answer_of(partial(self.writer(elsewhere).call, f"$raft.{procedure}", **arguments))

    def repeat(self, number, elsewhere):
        if sent := pick(self.sent, number):
            compare("repeated write", sent.result, self._send(sent.request, elsewhere))

    def put(self, name, value, lease_number, only_if_absent):
        key = f"{self.tag}/{name}"
        lease = 0 if lease_number is None else pick(self._leases, lease_number) or 0
        result = self._write("put", key=key, value=value, lease=lease, absent=only_if_absent)
        if only_if_absent and key in self._keys.entries:
            expected = "conflict"
        elif lease and not self._keys.is_alive(lease):
            expected = "not_found"
        else:
            expected = "done"
            self._keys.put(key, value, lease)
        compare("put", expected, _outcome(result))

    def delete(self, name):
        prefix = f"{self.tag}/{name}"
        compare("deleted keys", self._keys.delete(prefix), self._write("delete", prefix=prefix)["deleted"])

    def delete_or_create(self, tested, created, value):
        """Delete the key ``tested`` if it exists, and otherwise write the key ``created``."""
        tested, created = f"{self.tag}/{tested}", f"{self.tag}/{created}"
        result = self._write(
            "txn",
            compare=[{"key": tested, "what": "version", "relation": ">", "number": 0}],
            then=[{"do": "delete", "key": tested}],
            otherwise=[{"do": "put", "key": created, "value": value}],
        )
        existed = self._keys.delete(tested) > 0
        if not existed:
            self._keys.put(created, value)
        compare("transaction", existed, result["succeeded"])

    def grant(self, ttl_ticks):
        self._leases.append(self._call("$raft.lease_grant", ttl_s=seconds(ttl_ticks))["lease"])
        self._keys.grant(self._leases[-1], ttl_ticks)

    def renew(self, number):
        if lease := pick(self._leases, number):
            is_alive = self._keys.is_alive(lease)
            compare("lost leases", [] if is_alive else [lease], self._call("$raft.lease_keep", leases=[lease])["lost"])
            if is_alive:
                self._keys.renew(lease)

    def revoke(self, number):
        if lease := pick(self._leases, number):
            is_alive = self._keys.is_alive(lease)
            result = answer_of(partial(self._call, "$raft.lease_revoke", lease=lease))
            compare("revocation", "done" if is_alive else "not_found", _outcome(result))
            if is_alive:
                self._keys.revoke(lease)

    def campaign(self, candidate, ttl_ticks):
        self.grant(ttl_ticks)
        self._call("$raft.campaign", election=self.tag, candidate=candidate, lease=self._leases[-1])
        self._keys.candidates[candidate] = self._leases[-1]

    def resign(self, number):
        if candidate := pick(list(self._keys.candidates), number):
            lease = self._keys.candidates.pop(candidate)
            self._call("$raft.resign", election=self.tag, candidate=candidate, lease=lease)

    def configure(self, text):
        if text is None:
            deleted = self._call("$config.delete", name=self.tag)["deleted"]
            compare("deleted configuration", self._configuration is not None, deleted)
        else:
            self._call("$config.put", name=self.tag, text=text, format="text")
        self._configuration = text
        result = answer_of(lambda: self.sessions.reader.call("$config.get", name=self.tag)["text"])
        compare("configuration", text or "not_found", result)

    def pass_tick(self):
        super().pass_tick()
        self._keys.pass_tick()

    def check(self):
        reader = self.sessions.reader
        pairs = reader.call("$raft.range", prefix=f"{self.tag}/")["pairs"]
        entries = {pair["key"]: (pair["value"], pair["version"], pair.get("lease", 0)) for pair in pairs}
        compare("keys", self._keys.entries, entries)
        leader = reader.call("$raft.election", election=self.tag)["candidate"]
        compare("leader", next(iter(self._keys.candidates), ""), leader)


def _outcome(result):
    return result if isinstance(result, str) else "done"
