"""Checks that the model of the stores or the fault campaign performs every operation that changes stored state.

The operations come from the admin catalog, the frame kinds and the ``$`` procedures. Each counts as changing stored
state unless it is listed here. What is performed is recorded during a short run of each campaign.
"""

import asyncio
import functools
import importlib
import tempfile
from pathlib import Path

from relay.admin.schema import catalog
from relay.app.routing import CLASS_ROUTE, routes_of
from relay.core.queues.admin import QueueAdmin
from relay.test.campaigns.faults.campaign import Campaign
from relay.test.campaigns.faults.command import create_parser
from relay.test.campaigns.faults.deployment import SingleNode
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.source_tree import modules
from relay.test.support.stores import recorder
from relay.test.support.stores.command import run_campaign
from relay.test.support.stores.operations import operation_of
from relay.wire import kinds


def under(prefix, names):
    return [f"{prefix}.{name}" for name in names.split()]


CHANGE_NOTHING_STORED = {
    # Frames about the connection or the live session, and frames that only the server sends.
    *("hello", "welcome", "ping", "pong", "goodbye", "bind", "refresh", "register", "unregister", "credit"),
    *("event", "joined", "left", "updated", "occupied", "vacated"),
    # Calls. The procedures that the server provides are operations of their own.
    *("pull", "reply", "error", "cancel", "$admin.call"),
    # Reads. The admin catalog marks its own as read-only.
    *("history", "last_values", "presence", "queue info", "queue peek", "queue dead"),
    *under("$raft", "get range watch election status"),
    *under("$config", "get watch"),
    *under("$files", "waiting hashes read"),
    *under("$backup", "start read cancel stop"),
    *under("$admin.token", "issue check"),
    # The state of a running process, which a restart resets.
    *under("$admin", "node.reload listener.start listener.stop logger.set logger.reset drain.start drain.cancel"),
    *under("$admin", "node.restart session.refresh webhook.retry tunnel.open tunnel.close room.reload"),
    "$admin.node.profile",
    *under("$direct", "call rejoin signal send end plan result path servers verify"),
    "$room.list",
    *under("$tunnel", "carrier open open_protected close health"),
    *("$turn.credentials", "$route"),
    # Leadership, which any election may change.
    *("$admin.cluster.transfer", "$raft.transfer"),
}

EXEMPTIONS = {
    "It changes the cluster's members, not its data, and the model's cluster is fixed; see test_raft_processes.": [
        *under("$admin.cluster", "add promote remove"),
        *under("$raft", "member_add member_promote member_remove"),
    ],
    "It runs the code of other procedures: those of $raft in a key group, and $config.put.": [
        "$keys",
        "$admin.kv.save",
    ],
    "It consists of purges and deletions that the campaigns perform. promises/realms.py kills nodes during it.": [
        "$admin.realm.delete",
    ],
    "It changes only the checkpoint of a room. The faults named match-… cover those, in rounds of their own.": [
        *under("$room", "join ask leave"),
        "$admin.room.close",
    ],
    "It reaches a room's checkpoint in the same way as $room.join or $room.ask.": under("$admin.room", "create call"),
    "It compacts the log without changing any answer, and only a cluster has it.": ["$raft.snapshot"],
    "It writes to one node's directory, whatever the store; see test_file_transfers.": under(
        "$files", "offer data done cancel remove"
    ),
    "It changes one node's routing table, which is in no store.": under(
        "$admin.proxy", "set add drain remove rollback"
    ),
    "It changes a stored session only if that is a persistent MQTT session, and the model has none.": [
        "$admin.session.end",
        "$admin.channel.remove",
        "$wamp",
    ],
}
"""The operations that change stored state and that no campaign performs, by reason."""


def routed_procedures():
    """Yield the name of each ``$`` procedure that a class with ``@app.route`` provides."""
    for module in modules().values():
        if "\n@app.route(" not in module.path.read_text("utf-8"):
            continue
        for value in vars(importlib.import_module(module.name)).values():
            if isinstance(value, type) and getattr(value, CLASS_ROUTE, "").startswith("$"):
                for route in routes_of(object.__new__(value), prefix="", own=True):
                    yield from route.names


class RecordedNode(SingleNode):
    """A node that lists the operations of its clients in ``file``."""

    def __init__(self, options, file):
        super().__init__(options, namespaces=False)
        self._file = file

    async def add(self, number):
        node = await super().add(number)
        node.environment[recorder.FILE_VARIABLE] = str(self._file)
        return node

    def settings_for(self, node):
        handlers = [settings.get("handlers", {}) for settings in self.workload_settings]
        plugins = [plugin for section in handlers for plugin in section.get("plugins", ())]
        return {"handlers": {"plugins": [*plugins, f"{recorder.__name__}:Recorder"]}}


@functools.cache
def performed_by_fault_campaign():
    options = create_parser().parse_args(["--hold=0", "--how=term-leader"])
    campaign = Campaign(options, "single")
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "operations"
        campaign.create_deployment = functools.partial(RecordedNode, options, file)
        problems = asyncio.run(campaign.run())["problems"]
        assert problems == [], problems
        return set(file.read_text("utf-8").splitlines())


@functools.cache
def performed_by_machine():
    # Every store gets the same steps, so the quickest one shows what they are.
    return set(run_campaign("memory", "--examples=15", "--steps=25"))


class StoredOperationTests(InProcessCase):
    def setUp(self):
        self.start()
        self.exempt = {operation for operations in EXEMPTIONS.values() for operation in operations}

    def list_operations(self):
        """Return all operations except the admin API's reads."""
        frames = set(kinds.KINDS.values()) - {"queue"}
        queue_operations = {operation_of("queue", "", {"op": op}) for op in QueueAdmin(self.hub, None)._ops}
        admin = {f"{catalog.PREFIX}.{it.name}" for it in catalog.OPERATIONS.values() if not it.is_read_only}
        procedures = admin | set(routed_procedures())
        # A namespace that dispatches its calls in another way counts as one operation.
        namespaces = self.hub.system_procedure_guards.keys() - {name.partition(".")[0] for name in procedures}
        return frames | queue_operations | procedures | namespaces

    def test_every_change_of_stored_state_is_performed(self):
        changes = self.list_operations() - CHANGE_NOTHING_STORED - self.exempt
        missing = changes - performed_by_machine() - performed_by_fault_campaign()
        self.assertEqual(sorted(missing), [], "add a step to support/stores/machine.py, or list it in this module")

    def test_fault_campaign_is_recorded(self):
        self.assertLessEqual({"publish", "ack", "$raft.put"}, performed_by_fault_campaign())

    def test_no_exempt_operation_is_performed(self):
        self.assertEqual(sorted(self.exempt & (performed_by_machine() | performed_by_fault_campaign())), [])

    def test_listed_operations_exist(self):
        self.assertEqual(sorted((CHANGE_NOTHING_STORED | self.exempt) - self.list_operations()), [])
