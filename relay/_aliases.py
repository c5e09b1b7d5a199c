"""Keeps the old import paths of public modules working. New code should use the new paths.

When you move a public module, add it to ``MOVED_MODULES``. If you also rename a class in it, add that to
``RENAMED_CLASSES``. If you rename a class without moving its module, just add an ``Old = New`` line to that module.
If you rename a parameter, decorate its function with ``renamed_parameters``.
``test_public_names`` fails if a public name of an earlier release is missing.
"""

import functools
import importlib
import sys
from collections.abc import Callable
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Final, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")

MOVED_MODULES: Final[dict[str, str]] = {
    "relay.app_bodies": "relay.app.arguments",
    "relay.app_context": "relay.app.context",
    "relay.app_routes": "relay.app.routing",
    "relay.client.answering": "relay.client.call_runner",
    "relay.client.api_channels": "relay.client.api",
    "relay.client.api_direct": "relay.client.api",
    "relay.client.calls": "relay.client.protocol.incoming_calls",
    "relay.client.consumers": "relay.client.protocol.consumers",
    "relay.client.core": "relay.client.protocol.core",
    "relay.client.credentials": "relay.client.protocol.credentials",
    "relay.client.datagrams": "relay.client.transports.datagram",
    "relay.client.deadlines": "relay.client.protocol.deadlines",
    "relay.client.direct.by_node": "relay.client.direct.relayed_path",
    "relay.client.direct.conversations": "relay.client.direct.manager",
    "relay.client.direct.counted": "relay.client.direct.sequencing",
    "relay.client.direct.guide": "relay.client.direct.signaling",
    "relay.client.direct.link": "relay.client.direct.kcp_link",
    "relay.client.direct.network": "relay.client.direct.nat_report",
    "relay.client.direct.paths": "relay.client.direct.path_selection",
    "relay.client.direct.punched": "relay.client.direct.hole_punch",
    "relay.client.direct.way": "relay.client.direct.interfaces",
    "relay.client.effects": "relay.client.protocol.effects",
    "relay.client.files.carrying": "relay.client.files.transfer",
    "relay.client.fills": "relay.client.protocol.backfill",
    "relay.client.framing": "relay.client.transports.websocket",
    "relay.client.freshness": "relay.client.protocol.stale_messages",
    "relay.client.handling": "relay.client.queue_worker",
    "relay.client.holdings": "relay.client.queue_leases",
    "relay.client.inbox": "relay.client.subscriptions",
    "relay.client.interests": "relay.client.protocol.subscriptions",
    "relay.client.kcp": "relay.client.transports.kcp",
    "relay.client.ledger": "relay.client.protocol.resume_buffer",
    "relay.client.line": "relay.client.transports.adapter",
    "relay.client.link": "relay.client.protocol.connection",
    "relay.client.outbound": "relay.client.protocol.send_queue",
    "relay.client.pictures": "relay.client.room_snapshots",
    "relay.client.plan": "relay.client.protocol.reconnect",
    "relay.client.positions": "relay.client.protocol.positions",
    "relay.client.quic": "relay.client.transports.quic",
    "relay.client.race": "relay.client.protocol.connect_race",
    "relay.client.reports": "relay.client.log_throttle",
    "relay.client.requests": "relay.client.protocol.requests",
    "relay.client.said": "relay.client.protocol.session_restore",
    "relay.client.secure": "relay.client.transports.secure",
    "relay.client.silence": "relay.client.protocol.heartbeat",
    "relay.client.stream": "relay.client.transports.stream",
    "relay.client.taking": "relay.client.message_iterator",
    "relay.client.times": "relay.client.timestamps",
    "relay.client.tunnels.carrier": "relay.client.tunnels.mux_session",
    "relay.client.tunnels.flows": "relay.client.tunnels.udp_flows",
    "relay.client.tunnels.local": "relay.client.tunnels.local_connection",
    "relay.client.udp": "relay.client.transports.udp",
    "relay.client.unhandled": "relay.client.unhandled_events",
    "relay.clock": "relay.util.monotonic_clock",
    "relay.cluster.election_beats": "relay.cluster.coordination.heartbeat_elections",
    "relay.cluster.elections": "relay.cluster.coordination.raft_elections",
    "relay.config.cluster_keys": "relay.config.cluster",
    "relay.config.cluster_messages": "relay.config.cluster",
    "relay.config.corrections": "relay.config.loader.suggestions",
    "relay.config.env": "relay.config.loader.env",
    "relay.config.files": "relay.config.loader.parsers",
    "relay.config.imports.cable": "relay.compat.cable.importer",
    "relay.config.imports.centrifugo": "relay.compat.centrifuge.importer",
    "relay.config.imports.due": "relay.compat.due.importer",
    "relay.config.imports.majula": "relay.compat.majula.importer",
    "relay.config.imports.old": "relay.config.imports.source_file",
    "relay.config.imports.teleport": "relay.compat.teleport.importer",
    "relay.config.load": "relay.config.loader.load",
    "relay.config.majula_web": "relay.config.majula",
    "relay.config.masks": "relay.config.loader.redaction",
    "relay.config.mistakes": "relay.config.loader.error_messages",
    "relay.config.paths": "relay.config.loader.paths",
    "relay.config.shape": "relay.config.loader.schema",
    "relay.core.lane": "relay.core.fastpath",
    "relay.core.lane.check": "relay.core.fastpath.check",
    "relay.core.sessions.outbox": "relay.core.sessions.send_buffer",
    "relay.elsewhere": "relay.interfaces.cluster",
    "relay.inside": "relay.interfaces.plugin",
    "relay.lasting": "relay.interfaces.storage",
    "relay.node.workers.process": "relay.node.workers.main",
    "relay.records": "relay.interfaces.records",
    "relay.slot_commands": "relay.interfaces.slot_commands",
    "relay.wire.cable": "relay.compat.cable.protocol.packets",
    "relay.wire.plain": "relay.wire.speedups",
    "relay.wire.remote": "relay.wire.internode",
    "relay.wire.rings": "relay.wire.signaling",
    "relay.wire.tunnels.announce": "relay.wire.tunnels.proxy_header",
    "relay.wire.tunnels.pipe": "relay.wire.tunnels.resumable_pipe",
    "relay.wire.tunnels.shortcut": "relay.wire.tunnels.datagram_path",
    "relay.wire.tunnels.terms": "relay.wire.tunnels.messages",
    # Programs that are run with "python -m".
    "relay.bench.serving": "relay.bench.echo_server",
    "relay.test.bridges": "relay.test.campaigns.bridge_faults",
    "relay.test.centrifuge_python": "relay.test.interop.peers.centrifuge_python",
    "relay.test.clock": "relay.test.campaigns.clock_jumps",
    "relay.test.connection_memory": "relay.test.tools.connection_memory",
    "relay.test.console_world": "relay.test.tools.console_world",
    "relay.test.crash": "relay.test.campaigns.crash",
    "relay.test.dialect_garbage": "relay.test.campaigns.dialect_garbage",
    "relay.test.faults": "relay.test.campaigns.faults",
    "relay.test.garbage": "relay.test.campaigns.garbage",
    "relay.test.handover": "relay.test.tools.handover",
    "relay.test.kcp_peer": "relay.test.interop.peers.kcp_peer",
    "relay.test.kv_histories": "relay.test.campaigns.kv_histories",
    "relay.test.lane_walk": "relay.test.campaigns.fastpath_fuzz",
    "relay.test.linearizability": "relay.test.support.models.linearizability",
    "relay.test.make_proto": "relay.test.tools.make_proto",
    "relay.test.make_secure_vectors": "relay.test.tools.make_secure_vectors",
    "relay.test.make_vectors": "relay.test.tools.make_vectors",
    "relay.test.mqtt_crash": "relay.test.campaigns.mqtt_crash",
    "relay.test.mqtt_mosquitto": "relay.test.interop.peers.mqtt_mosquitto",
    "relay.test.mqtt_paho": "relay.test.interop.peers.mqtt_paho",
    "relay.test.nat": "relay.test.campaigns.nat_matrix",
    "relay.test.overload": "relay.test.campaigns.overload",
    "relay.test.parallel": "relay.test.tools.parallel",
    "relay.test.queue_bench": "relay.test.tools.queue_bench",
    "relay.test.queue_model": "relay.test.support.models.queue_model",
    "relay.test.quic_peer": "relay.test.interop.peers.quic_peer",
    "relay.test.quic_spoofed": "relay.test.campaigns.quic_spoofed",
    "relay.test.raft_node": "relay.test.support.servers.raft_node",
    "relay.test.raft_processes": "relay.test.campaigns.raft_processes",
    "relay.test.raft_scenarios": "relay.test.tools.raft_scenarios",
    "relay.test.reactor_suite": "relay.test.campaigns.reactor_suite",
    "relay.test.report": "relay.test.tools.report",
    "relay.test.soak": "relay.test.campaigns.soak",
    "relay.test.spoofed": "relay.test.campaigns.spoofed",
    "relay.test.test_browser_recovery": "relay.test.interop.client.test_browser_recovery",
    "relay.test.test_wal_crash": "relay.test.unit.store.wal.test_wal_crash",
    "relay.test.vectors": "relay.test.tools.check_vectors",
    "relay.test.wamp_backend": "relay.test.interop.peers.wamp_backend",
    "relay.test.wamp_python": "relay.test.interop.peers.wamp_python",
}
"""Maps the old path of a module to its current path."""

RENAMED_CLASSES: Final[dict[str, dict[str, str]]] = {
    "relay.app_bodies": {"Arguments": "ArgumentDecoder"},
    "relay.app_routes": {"Found": "RouteSpec", "Marks": "RouteMarks"},
    "relay.client.answering": {"Answering": "CallRunner"},
    "relay.client.api_channels": {"ChannelCalls": "Client"},
    "relay.client.api_direct": {"DirectCalls": "Client"},
    "relay.client.calls": {"Calls": "IncomingCalls", "Route": "LocalRoute"},
    "relay.client.consumers": {"Entry": "ConsumerState"},
    "relay.client.core": {"Core": "ClientCore"},
    "relay.client.direct.by_node": {"Asked": "ReplyWaiter", "ByNode": "RelayedPath"},
    "relay.client.direct.conversations": {"Conversations": "ConversationManager"},
    "relay.client.direct.counted": {
        "BinaryForm": "BinaryEncoding",
        "Counted": "SequencedChannel",
        "Form": "FrameEncoding",
        "TextForm": "TextEncoding",
    },
    "relay.client.direct.guide": {"NodeGuide": "NodeSignaling"},
    "relay.client.direct.link": {"Link": "SecureKcpLink"},
    "relay.client.direct.network": {"Network": "NatReport", "Servers": "StunServers"},
    "relay.client.direct.paths": {"Listener": "PathListener", "Paths": "PathSelector"},
    "relay.client.direct.punched": {"Guide": "PunchSignaling", "Outlets": "PunchSockets", "Punched": "HolePunchPath"},
    "relay.client.direct.way": {"Attempt": "AttemptResult", "Owner": "PathOwner", "Way": "DirectPath"},
    "relay.client.files.carrying": {"Carrying": "FileTransfer", "Way": "ChunkSender"},
    "relay.client.fills": {"Fills": "HistoryBackfill", "Track": "BackfillCursor"},
    "relay.client.handling": {"Handling": "QueueWorker"},
    "relay.client.holdings": {"Holdings": "LeaseTracker", "Missing": "ExpiredLeases"},
    "relay.client.inbox": {"Confirmed": "Confirmable", "Inbox": "MessageStream"},
    "relay.client.interests": {"Follower": "InterestObserver", "Interests": "InterestRegistry"},
    "relay.client.ledger": {"Ledger": "ResumeBuffer", "Outgoing": "UnackedFrame"},
    "relay.client.line": {"Line": "TransportAdapter"},
    "relay.client.link": {"Link": "ClientConnection", "Upper": "ConnectionDelegate"},
    "relay.client.outbound": {"Outbound": "SendQueue"},
    "relay.client.pictures": {"Pictures": "SnapshotBuffer", "Still": "RoomSnapshot"},
    "relay.client.plan": {"Plan": "ReconnectPolicy"},
    "relay.client.race": {"Race": "ConnectRace"},
    "relay.client.reports": {"Reports": "ErrorLogThrottle"},
    "relay.client.said": {"Said": "SessionRestorer"},
    "relay.client.silence": {"Silence": "HeartbeatMonitor"},
    "relay.client.taking": {"Taking": "MessageIterator"},
    "relay.client.tunnels.carrier": {"Carrier": "ClientMuxSession"},
    "relay.client.tunnels.flows": {"Flows": "UdpFlows"},
    "relay.client.tunnels.local": {"Local": "LocalConnection", "Watcher": "TrafficObserver"},
    "relay.client.unhandled": {"Unhandled": "UnhandledEvents"},
    "relay.cluster.election_beats": {"Beat": "CandidateHeartbeat"},
    "relay.config.corrections": {"HOMES_MAX": "SECTIONS_MAX"},
    "relay.config.imports.cable": {"NOBODY": "NO_ANONYMOUS_ACCESS", "imported": "convert_settings"},
    "relay.config.imports.due": {"PACKET": "PACKET_SETTINGS", "imported": "convert_settings"},
    "relay.config.imports.majula": {"KEYED": "ACCESS_SETTINGS", "imported": "convert_settings"},
    "relay.config.imports.old": {"Old": "ForeignConfig"},
    "relay.config.imports.teleport": {"ADDRESSES": "ADDRESS_SETTINGS", "imported": "convert_settings"},
    "relay.config.load": {"MISTAKES_MAX": "ERRORS_MAX", "centre_of": "remote_config_source"},
    "relay.core.sessions.outbox": {"Outbox": "SendBuffer"},
    "relay.elsewhere": {
        "ICalls": "ISignaling",
        "IElsewhere": "IRemoteNodes",
        "IHere": "ILocalNode",
        "IMeeting": "IStartupSync",
        "IOperators": "IRemoteAdmin",
        "IQueueNodes": "IQueueRouting",
        "IShared": "ISharedTables",
    },
    "relay.node.workers.process": {"Process": "WorkerProcess"},
    "relay.records": {
        "Append": "HistoryAppend",
        "Change": "SessionChange",
        "Held": "OwnedSession",
        "Item": "QueueItem",
        "Page": "HistoryResult",
        "Put": "QueuePut",
        "Range": "HistoryQuery",
        "Settle": "QueueSettlement",
    },
    "relay.slot_commands": {
        "Adopt": "AdoptSessions",
        "Empty": "PurgeQueue",
        "Forget": "DropIdleChannels",
        "Kept": "ImportedPublication",
        "Purge": "PurgeChannel",
        "Row": "AppendRow",
        "Sessions": "UpdateSessions",
        "Values": "SetLastValues",
    },
    "relay.wire.cable": {
        "head": "encode_header",
        "packet": "encode_packet",
        "properties": "encode_properties",
        "size_of": "packet_size",
        "text": "encode_text",
        "to_user": "decode_direct_message",
    },
    "relay.wire.remote": {
        "Other": "NodeInfo",
        "Question": "PresenceQuery",
        "QueueAsk": "QueueRequest",
        "Source": "MessageOrigin",
        "Tally": "DeliveryTally",
    },
    "relay.wire.rings": {"Accepted": "CallAccepted", "Ring": "CallInvite"},
    "relay.wire.tunnels.pipe": {"Pipe": "ResumablePipe"},
    "relay.wire.tunnels.shortcut": {"Shortcut": "DatagramPath"},
    "relay.wire.tunnels.terms": {
        "Asked": "OpenTunnelCommand",
        "Closed": "TunnelClosedNotice",
        "Granted": "TunnelGrant",
        "Wanted": "TunnelRequest",
        "Windows": "FlowWindows",
    },
}
"""For each old path in ``MOVED_MODULES``, maps old names of classes, functions and constants to the current ones."""

MOVED_FUNCTIONS: Final[dict[str, dict[str, str]]] = {
    "relay.config.load": {"check": "relay.node.checks.config"},
}
"""Locates the functions that did not move with the rest of their module.

For an old path in ``MOVED_MODULES``, it maps the name of each such function to the module that now defines it.
"""


def renamed_parameters(**new_names: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Make a function accept the old names of its parameters too: ``@renamed_parameters(old="new")``.

    The wrapper costs an extra call. If the function runs for every message, give it another name for relay's own use,
    and assign the wrapper to the released name.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        @functools.wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
            for old, new in new_names.items():
                if old not in kwargs:
                    continue
                if new in kwargs:
                    raise TypeError(f"{function.__qualname__}() got both {new!r} and its old name {old!r}; pass one")
                kwargs[new] = kwargs.pop(old)
            return function(*args, **kwargs)

        return wrapper

    return decorate


class AliasImporter(Loader):
    """Finds and loads the old paths in ``MOVED_MODULES``.

    It is last on ``sys.meta_path``, so it costs nothing unless a normal import has failed. Importing an old path
    creates a separate module that contains the same objects as the current module. Old class names are added only to
    that separate module, so they do not appear in the current one.
    """

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return a spec if ``name`` is an old path, and None otherwise."""
        if name not in MOVED_MODULES:
            return None
        has_submodules = any(other.startswith(f"{name}.") for other in MOVED_MODULES)
        return ModuleSpec(name, self, is_package=has_submodules)

    def exec_module(self, module: ModuleType) -> None:
        """Copy the current module's names into ``module``, and add the old names of its renamed classes."""
        current = importlib.import_module(MOVED_MODULES[module.__name__])
        module.__doc__ = current.__doc__
        for name, value in vars(current).items():
            if not name.startswith("__"):
                setattr(module, name, value)
        for old_name, name in RENAMED_CLASSES.get(module.__name__, {}).items():
            setattr(module, old_name, getattr(current, name))
        for name, home in MOVED_FUNCTIONS.get(module.__name__, {}).items():
            setattr(module, name, getattr(importlib.import_module(home), name))

    def get_code(self, name: str) -> CodeType:
        """Return code that runs the current module as a program. ``python -m OLD_PATH`` calls this."""
        source = f"import runpy; runpy.run_module({MOVED_MODULES[name]!r}, run_name='__main__', alter_sys=True)"
        return compile(source, name, "exec")


sys.meta_path.append(AliasImporter())
