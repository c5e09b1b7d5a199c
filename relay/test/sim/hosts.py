"""Simulated hosts that run a whole ``ClusterService``: its discovery, handshakes and Raft, over simulated TCP.

The other simulations replace the links with a simple transport. The ``founding`` simulation cannot, because founding
happens in the handshakes.
"""
# ruff: noqa: N803 - the names of methods and arguments are Twisted's

from __future__ import annotations

import copy
from pathlib import Path
from random import Random
from types import SimpleNamespace

import attrs
from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectError, ConnectionLost
from twisted.python.failure import Failure

from relay.cluster.clock import ClusterClock
from relay.cluster.identity import NodeIdentity
from relay.cluster.multiraft.interfaces import RaftStores
from relay.cluster.service import ClusterService, ClusterStorage
from relay.internode.peers import MessageOptions
from relay.keys.kv.machine import KeyValueMachine
from relay.store.snapshots import SnapshotStore
from relay.store.wal.log import WriteAheadLog
from relay.store.wal.writer import GroupWrite
from relay.test.sim.disk import Background, LogThread, SimDisk
from relay.test.sim.node import LOG_OPTIONS
from relay.test.sim.schedule import Schedule

PORT = 7400
SYNC_S = 0.002
RESTART_S = 1.5


class Network:
    """The hosts, and the faults between them.

    Attributes:
        cuts: The pairs of hosts, as frozensets, between which every packet is lost.
        lists_unreachable: Whether discovery works like DNS, which also lists the hosts that are cut off or down.
            Otherwise it works like multicast.
        on_begun: Called with a host each time that it starts its Raft groups.
    """

    def __init__(self, dice, on_begun):
        self.dice = dice
        self.schedule = Schedule()
        self.hosts = []
        self.cuts = set()
        self.lists_unreachable = dice.random() < 0.5
        self.on_begun = on_begun
        self._last_ip = 0

    def new_ip(self):
        self._last_ip += 1
        return f"10.0.0.{self._last_ip}"

    def is_cut(self, one, other):
        return frozenset((one, other)) in self.cuts

    def separate(self, some, others):
        """Cut every host of one group off from every host of another."""
        self.cuts |= {frozenset((one, other)) for one in some for other in others if one is not other}

    def run(self, duration_s):
        self.schedule.run(self.schedule.now_s + duration_s)


class Socket:
    """One end of a TCP connection. If a segment is lost, both ends time out."""

    def __init__(self, host, other_host):
        self.host = host
        self.other = None
        self.protocol = None
        self.disconnecting = False
        self._life = host.life
        self._peer = IPv4Address("TCP", other_host.ip, PORT)
        self._delay_s = host.network.dice.uniform(0.0002, 0.02)
        self._is_broken = False
        self._is_closed = False

    def getPeer(self):
        return self._peer

    def registerProducer(self, producer, streaming):
        """Do nothing, because the buffer has no limit."""

    def write(self, data):
        if not self.disconnecting:
            self._send(self.other.receive, data)

    def loseConnection(self):
        if not self.disconnecting:
            self.disconnecting = True
            self._send(self.other.close)
            self.host.callLater(0, self.close)

    abortConnection = loseConnection

    def receive(self, data):
        if not self.disconnecting:
            self.protocol.dataReceived(data)

    def close(self):
        if not self._is_closed:
            self._is_closed = self.disconnecting = True
            self.host.sockets.pop(self, None)
            self.protocol.connectionLost(Failure(ConnectionLost()))

    def _send(self, function, *arguments):
        network = self.host.network
        if self._is_broken:
            return
        if network.is_cut(self.host, self.other.host):
            self._is_broken = self.other._is_broken = True
            for end in (self, self.other):
                end.later(network.dice.uniform(0.5, 4), end.close)
        else:
            self.other.later(self._delay_s, function, *arguments)

    def later(self, delay_s, function, *arguments):
        if self.host.life == self._life:
            self.host.callLater(delay_s, function, *arguments)


class Discovery:
    """Reports the other hosts once in every ``look_s``, each at its own moment."""

    def __init__(self, host):
        self._host = host
        self._is_running = False

    def start(self, port, found):
        self._is_running = True
        self._look(found)

    def stop(self):
        self._is_running = False

    def _look(self, found):
        host = self._host
        network = host.network
        if not self._is_running:
            return
        for other in network.hosts:
            if network.lists_unreachable or (other.service is not None and not network.is_cut(host, other)):
                host.callLater(network.dice.uniform(0, host.config.look_s), found, [f"{other.ip}:{PORT}"])
        host.callLater(host.config.look_s, self._look, found)


@attrs.define
class HostIdentity(NodeIdentity):
    """An identity whose file is an attribute of its host."""

    host: Host | None = None

    def save(self):
        self.host.store_identity(self)


class QuietService(ClusterService):
    """Shuts down without the critical log message, which Twisted would print."""

    def abort(self, why):
        self._on_refused(why)


class Host:
    """A machine with one node, for which it also acts as the reactor.

    Attributes:
        service: The node, or None while its process is not running.
        identity_file: The identity as it was last saved.
        refusal: Why the node last shut itself down, or "".
        crash_chance: The probability that the power fails just before or after the identity is saved.
        accept_delay_s: How long it takes to establish a connection with this host.
    """

    paused_until_s = 0.0

    def __init__(self, network, config):
        self.network = network
        self.config = config
        self.ip = network.new_ip()
        self.life = 0
        self.service = None
        self.sockets = {}
        self.refusal = ""
        self.crash_chance = 0.0
        self.accept_delay_s = 0.0
        self._dice = Random(network.dice.random())
        self._factory = None
        self._ending = None
        self.wipe()
        network.hosts.append(self)

    def __repr__(self):
        return f"node {self.config.node} at {self.ip}"

    @property
    def leader(self):
        """The leader that this node knows of, or 0."""
        if self.service is None or self.service.groups is None:
            return 0
        return self.service.groups.groups[1].leader

    # --- the process ----------------------------------------------------------------------------------------------

    def start(self, after_s=0.0):
        """Start the node after a delay, unless it is running by then."""
        self.network.schedule.later(after_s, None, self.enter, self._start, ())

    def kill(self):
        """Cut the power, though the other ends of its connections are told."""
        for socket in self.sockets:
            socket.loseConnection()
        self.sockets = {}
        self.life += 1
        self.service = self._factory = None
        self._disk.crash(self._dice)

    def crash(self):
        """Kill the node, and restart it soon."""
        self.kill()
        self.start(self._dice.uniform(0, RESTART_S))

    def wipe(self):
        """Replace the data directory with an empty one."""
        self._disk = SimDisk()
        self.identity_file = HostIdentity(
            Path("identity.json"), self.config.name, self.config.node, self._dice.randbytes(16), host=self
        )

    def enter(self, function, arguments):
        """Run ``function`` as one iteration of this host's reactor."""
        function(*arguments)
        if self._ending is not None:
            ending, self._ending = self._ending, None
            ending()

    def store_identity(self, identity):
        if self._ending is not None:
            return
        is_crashing = self._dice.random() < self.crash_chance
        if not is_crashing or self._dice.random() < 0.5:
            self.identity_file = _copy_identity(identity)
        if is_crashing:
            self._end(self.crash)

    def _start(self):
        if self.service is not None:
            return
        self.refusal = ""
        log = WriteAheadLog(self._disk, "wal", LOG_OPTIONS, on_fatal=_reraise, random_bytes=self._dice.randbytes)
        snapshots = SnapshotStore(self._disk, "snapshots", on_fatal=_reraise)
        log.open()
        snapshots.open()
        storage = ClusterStorage(
            RaftStores(log, snapshots, GroupWrite, Background(self.callLater)),
            log.run_once,
            start=lambda: LogThread(log, self._disk, self.callLater, self._dice, SYNC_S),
            stop=lambda stopped: stopped(),
        )
        self.service = QuietService(
            self.config,
            _copy_identity(self.identity_file),
            storage,
            {1: KeyValueMachine()},
            self,
            random_bytes=self._dice.randbytes,
            on_fatal=_reraise,
            on_refused=self._refuse,
            on_started=lambda groups: self._ending or self.network.on_begun(self),
            messages=MessageOptions(),
            registries=[Discovery(self)],
            clock=ClusterClock(self.config.node, self.seconds, self.seconds),
        )
        self.service.startService()

    def _refuse(self, reason):
        if self._ending is None:
            self.refusal = reason
            self._end(self.kill)

    def _end(self, ending):
        """End the process. An exception would be caught by a Deferred, so the iteration goes on without effects."""
        self._ending = ending
        for socket in self.sockets:
            socket.loseConnection()

    # --- the reactor ----------------------------------------------------------------------------------------------

    def seconds(self):
        return self.network.schedule.now_s

    def callLater(self, delay_s, function, *arguments):
        return self.network.schedule.later(delay_s, self, function, *arguments)

    def listenTCP(self, port, factory, **options):
        self._factory = factory
        return SimpleNamespace(getHost=lambda: IPv4Address("TCP", self.ip, port), stopListening=lambda: None)

    def connectTCP(self, ip, port, factory, timeout, bindAddress):
        target = next((host for host in self.network.hosts if host.ip == ip), None)
        if target is None or self.network.is_cut(self, target):
            attempt = self.callLater(timeout, factory.clientConnectionFailed, None, Failure(ConnectError()))
        else:
            delay_s = self._dice.uniform(0.001, 0.02) + max(self.accept_delay_s, target.accept_delay_s)
            attempt = self.callLater(delay_s, self._connect, target, factory)
        factory.startedConnecting(SimpleNamespace(stopConnecting=attempt.cancel, getDestination=lambda: ip))

    def _connect(self, target, factory):
        near, far = Socket(self, target), Socket(target, self)
        far.protocol = None if target._factory is None else target._factory.buildProtocol(far.getPeer())
        if far.protocol is None:
            factory.clientConnectionFailed(None, Failure(ConnectError()))
            return
        near.other, far.other = far, near
        near.protocol = factory.buildProtocol(near.getPeer())
        for end in (far, near):
            end.host.sockets[end] = None
            end.protocol.makeConnection(end)


def _copy_identity(identity):
    return attrs.evolve(identity, peer_incarnations=copy.copy(identity.peer_incarnations))


def _reraise(error):
    raise error
