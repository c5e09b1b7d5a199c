"""Keep the old import paths of public modules working. Do not use them in new code."""

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Final

MOVED: Final[dict[str, tuple[str, dict[str, str]]]] = {
    "relay.app_bodies": ("relay.app.arguments", {"Arguments": "ArgumentDecoder"}),
    "relay.app_context": ("relay.app.context", {}),
    "relay.app_routes": ("relay.app.routing", {"Found": "RouteSpec", "Marks": "RouteMarks"}),
    "relay.client.answering": ("relay.client.call_runner", {"Answering": "CallRunner"}),
    "relay.client.calls": ("relay.client.protocol.incoming_calls", {"Calls": "IncomingCalls", "Route": "LocalRoute"}),
    "relay.client.consumers": ("relay.client.protocol.consumers", {"Entry": "ConsumerState"}),
    "relay.client.core": ("relay.client.protocol.core", {"Core": "ClientCore"}),
    "relay.client.credentials": ("relay.client.protocol.credentials", {}),
    "relay.client.datagrams": ("relay.client.transports.datagram", {}),
    "relay.client.deadlines": ("relay.client.protocol.deadlines", {}),
    "relay.client.direct.by_node": (
        "relay.client.direct.relayed_path",
        {"Asked": "ReplyWaiter", "ByNode": "RelayedPath"},
    ),
    "relay.client.direct.conversations": ("relay.client.direct.manager", {"Conversations": "ConversationManager"}),
    "relay.client.direct.counted": (
        "relay.client.direct.sequencing",
        {
            "BinaryForm": "BinaryEncoding",
            "Counted": "SequencedChannel",
            "Form": "FrameEncoding",
            "TextForm": "TextEncoding",
        },
    ),
    "relay.client.direct.guide": ("relay.client.direct.signaling", {"NodeGuide": "NodeSignaling"}),
    "relay.client.direct.link": ("relay.client.direct.kcp_link", {"Link": "SecureKcpLink"}),
    "relay.client.direct.network": (
        "relay.client.direct.nat_report",
        {"Network": "NatReport", "Servers": "StunServers"},
    ),
    "relay.client.direct.paths": (
        "relay.client.direct.path_selection",
        {"Listener": "PathListener", "Paths": "PathSelector"},
    ),
    "relay.client.direct.punched": (
        "relay.client.direct.hole_punch",
        {"Guide": "PunchSignaling", "Outlets": "PunchSockets", "Punched": "HolePunchPath"},
    ),
    "relay.client.direct.way": (
        "relay.client.direct.interfaces",
        {"Attempt": "AttemptResult", "Owner": "PathOwner", "Way": "DirectPath"},
    ),
    "relay.client.effects": ("relay.client.protocol.effects", {}),
    "relay.client.files.carrying": ("relay.client.files.transfer", {"Carrying": "FileTransfer", "Way": "ChunkSender"}),
    "relay.client.fills": ("relay.client.protocol.backfill", {"Fills": "HistoryBackfill", "Track": "BackfillCursor"}),
    "relay.client.framing": ("relay.client.transports.websocket", {}),
    "relay.client.freshness": ("relay.client.protocol.stale_messages", {}),
    "relay.client.handling": ("relay.client.queue_worker", {"Handling": "QueueWorker"}),
    "relay.client.holdings": ("relay.client.queue_leases", {"Holdings": "LeaseTracker", "Missing": "ExpiredLeases"}),
    "relay.client.inbox": ("relay.client.subscriptions", {"Confirmed": "Confirmable", "Inbox": "MessageStream"}),
    "relay.client.interests": (
        "relay.client.protocol.subscriptions",
        {"Follower": "InterestObserver", "Interests": "InterestRegistry"},
    ),
    "relay.client.kcp": ("relay.client.transports.kcp", {}),
    "relay.client.ledger": (
        "relay.client.protocol.resume_buffer",
        {"Ledger": "ResumeBuffer", "Outgoing": "UnackedFrame"},
    ),
    "relay.client.line": ("relay.client.transports.adapter", {"Line": "TransportAdapter"}),
    "relay.client.link": (
        "relay.client.protocol.connection",
        {"Link": "ClientConnection", "Upper": "ConnectionDelegate"},
    ),
    "relay.client.outbound": ("relay.client.protocol.send_queue", {"Outbound": "SendQueue"}),
    "relay.client.pictures": ("relay.client.room_snapshots", {"Pictures": "SnapshotBuffer", "Still": "RoomSnapshot"}),
    "relay.client.plan": ("relay.client.protocol.reconnect", {"Plan": "ReconnectPolicy"}),
    "relay.client.positions": ("relay.client.protocol.positions", {}),
    "relay.client.quic": ("relay.client.transports.quic", {}),
    "relay.client.race": ("relay.client.protocol.connect_race", {"Race": "ConnectRace"}),
    "relay.client.reports": ("relay.client.log_throttle", {"Reports": "ErrorLogThrottle"}),
    "relay.client.requests": ("relay.client.protocol.requests", {}),
    "relay.client.said": ("relay.client.protocol.session_restore", {"Said": "SessionRestorer"}),
    "relay.client.secure": ("relay.client.transports.secure", {}),
    "relay.client.silence": ("relay.client.protocol.heartbeat", {"Silence": "HeartbeatMonitor"}),
    "relay.client.stream": ("relay.client.transports.stream", {}),
    "relay.client.taking": ("relay.client.message_iterator", {"Taking": "MessageIterator"}),
    "relay.client.times": ("relay.client.timestamps", {}),
    "relay.client.tunnels.carrier": ("relay.client.tunnels.mux_session", {"Carrier": "ClientMuxSession"}),
    "relay.client.tunnels.flows": ("relay.client.tunnels.udp_flows", {"Flows": "UdpFlows"}),
    "relay.client.tunnels.local": (
        "relay.client.tunnels.local_connection",
        {"Local": "LocalConnection", "Watcher": "TrafficObserver"},
    ),
    "relay.client.udp": ("relay.client.transports.udp", {}),
    "relay.client.unhandled": ("relay.client.unhandled_events", {"Unhandled": "UnhandledEvents"}),
    "relay.clock": ("relay.util.monotonic_clock", {}),
    "relay.cluster.election_beats": ("relay.cluster.coordination.heartbeat_elections", {"Beat": "CandidateHeartbeat"}),
    "relay.cluster.elections": ("relay.cluster.coordination.raft_elections", {}),
    "relay.config.corrections": ("relay.config.loader.suggestions", {}),
    "relay.config.env": ("relay.config.loader.env", {}),
    "relay.config.files": ("relay.config.loader.parsers", {}),
    "relay.config.imports.old": ("relay.config.imports.source_file", {"Old": "ForeignConfig"}),
    "relay.config.load": ("relay.config.loader.load", {}),
    "relay.config.masks": ("relay.config.loader.redaction", {}),
    "relay.config.mistakes": ("relay.config.loader.error_messages", {}),
    "relay.config.paths": ("relay.config.loader.paths", {}),
    "relay.config.shape": ("relay.config.loader.schema", {}),
    "relay.core.lane": ("relay.core.fastpath", {}),
    "relay.core.lane.check": ("relay.core.fastpath.check", {}),
    "relay.elsewhere": (
        "relay.interfaces.cluster",
        {
            "ICalls": "ISignaling",
            "IElsewhere": "IRemoteNodes",
            "IHere": "ILocalNode",
            "IMeeting": "IStartupSync",
            "IOperators": "IRemoteAdmin",
            "IQueueNodes": "IQueueRouting",
            "IShared": "ISharedTables",
        },
    ),
    "relay.inside": ("relay.interfaces.plugin", {}),
    "relay.lasting": ("relay.interfaces.storage", {}),
    "relay.node.workers.process": ("relay.node.workers.main", {"Process": "WorkerProcess"}),
    "relay.records": (
        "relay.interfaces.records",
        {
            "Append": "HistoryAppend",
            "Change": "SessionChange",
            "Held": "OwnedSession",
            "Item": "QueueItem",
            "Page": "HistoryResult",
            "Put": "QueuePut",
            "Range": "HistoryQuery",
            "Settle": "QueueSettlement",
        },
    ),
    "relay.slot_commands": (
        "relay.interfaces.slot_commands",
        {
            "Adopt": "AdoptSessions",
            "Empty": "PurgeQueue",
            "Forget": "DropIdleChannels",
            "Kept": "ImportedPublication",
            "Purge": "PurgeChannel",
            "Row": "AppendRow",
            "Sessions": "UpdateSessions",
            "Values": "SetLastValues",
        },
    ),
    "relay.test.bridges": ("relay.test.campaigns.bridge_faults", {}),
    "relay.test.clock": ("relay.test.campaigns.clock_jumps", {}),
    "relay.test.connection_memory": ("relay.test.tools.connection_memory", {}),
    "relay.test.dialect_garbage": ("relay.test.campaigns.dialect_garbage", {}),
    "relay.test.faults": ("relay.test.campaigns.faults", {}),
    "relay.test.garbage": ("relay.test.campaigns.garbage", {}),
    "relay.test.handover": ("relay.test.tools.handover", {}),
    "relay.test.kv_histories": ("relay.test.campaigns.kv_histories", {}),
    "relay.test.lane_walk": ("relay.test.campaigns.fastpath_fuzz", {}),
    "relay.test.linearizability": ("relay.test.support.models.linearizability", {}),
    "relay.test.mqtt_crash": ("relay.test.campaigns.mqtt_crash", {}),
    "relay.test.nat": ("relay.test.campaigns.nat_matrix", {}),
    "relay.test.overload": ("relay.test.campaigns.overload", {}),
    "relay.test.queue_bench": ("relay.test.tools.queue_bench", {}),
    "relay.test.quic_spoofed": ("relay.test.campaigns.quic_spoofed", {}),
    "relay.test.raft_processes": ("relay.test.campaigns.raft_processes", {}),
    "relay.test.raft_scenarios": ("relay.test.tools.raft_scenarios", {}),
    "relay.test.reactor_suite": ("relay.test.campaigns.reactor_suite", {}),
    "relay.test.soak": ("relay.test.campaigns.soak", {}),
    "relay.test.spoofed": ("relay.test.campaigns.spoofed", {}),
    "relay.test.test_wal_crash": ("relay.test.unit.store.wal.test_wal_crash", {}),
    "relay.test.vectors": ("relay.test.tools.check_vectors", {}),
    "relay.wire.cable": ("relay.dialects.cable.packets", {}),
    "relay.wire.plain": ("relay.wire.speedups", {}),
    "relay.wire.remote": (
        "relay.wire.internode",
        {
            "Other": "NodeInfo",
            "Question": "PresenceQuery",
            "QueueAsk": "QueueRequest",
            "Source": "MessageOrigin",
            "Tally": "DeliveryTally",
        },
    ),
    "relay.wire.rings": ("relay.wire.signaling", {"Accepted": "CallAccepted", "Ring": "CallInvite"}),
    "relay.wire.tunnels.announce": ("relay.wire.tunnels.proxy_header", {}),
    "relay.wire.tunnels.pipe": ("relay.wire.tunnels.resumable_pipe", {"Pipe": "ResumablePipe"}),
    "relay.wire.tunnels.shortcut": ("relay.wire.tunnels.datagram_path", {"Shortcut": "DatagramPath"}),
    "relay.wire.tunnels.terms": (
        "relay.wire.tunnels.messages",
        {
            "Asked": "OpenTunnelCommand",
            "Closed": "TunnelClosedNotice",
            "Granted": "TunnelGrant",
            "Wanted": "TunnelRequest",
            "Windows": "FlowWindows",
        },
    ),
}
"""Maps an old module to its new name and to the classes that were renamed in it."""


class AliasImporter:
    """Finder and loader for the modules in ``MOVED``. It is consulted only after a normal import has failed."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return a spec for an old module name."""
        if name not in MOVED:
            return None
        is_package = any(other.startswith(f"{name}.") for other in MOVED)
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Use the default module type."""

    def exec_module(self, module: ModuleType) -> None:
        """Fill the old module with the contents of the new one."""
        new, renamed = MOVED[module.__name__]
        names = {key: value for key, value in vars(importlib.import_module(new)).items() if not key.startswith("__")}
        vars(module).update(names, **{old: names[name] for old, name in renamed.items() if name in names})

    def get_code(self, name: str) -> CodeType:
        """Support ``python -m`` with an old name."""
        source = f"import runpy; runpy.run_module({MOVED[name][0]!r}, run_name='__main__', alter_sys=True)"
        return compile(source, name, "exec")


sys.meta_path.append(AliasImporter())
