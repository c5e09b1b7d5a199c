"""Checks whether the sessions, members, channels and users that lifecycle events have announced are still present."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Final, NamedTuple

from twisted.internet.defer import gatherResults

from relay.core.internode.peers import Peers
from relay.errors import Unavailable
from relay.util.node_ids import NodeMask
from relay.wire.internode import CHOSEN, SESSION, USER, Target, node_of

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.lifecycle_events import LifecycleEvent
    from relay.core.presence.members import Presence

FIND_PRESENT: Final = "lifecycle.find_present"


class Subject(NamedTuple):
    """What a lifecycle event is about: a user, a session, a channel, or a channel's member, whose ID is ``session``."""

    realm: str
    channel: str = ""
    session: str = ""
    user: str = ""


def subject_of(event: LifecycleEvent) -> Subject:
    """Return an event's subject. An event and its counterpart have the same one."""
    if event.channel or event.session:
        return Subject(event.realm, event.channel, event.member or event.session)
    return Subject(event.realm, user=event.user)


class SubjectFinder:
    """Looks for subjects in this process and in the others. A subject in its grace period counts as present."""

    def __init__(self, hub: Hub, presence: Presence) -> None:
        self._hub = hub
        self._presence = presence

    def serve(self, requests: PeerRequests) -> None:
        """Answer the requests of other processes."""
        requests.register(FIND_PRESENT, list[Subject], self.find_local)

    async def find_absent(self, subjects: set[Subject]) -> set[Subject]:
        """Return the subjects that no process has. Raises ``RelayError`` unless all processes respond."""
        absent = subjects.difference(self.find_local(list(subjects)))
        requests = self._hub.peer_requests
        remote_nodes = self._hub.remote_nodes
        if requests is None or remote_nodes is None:
            return absent

        peers = requests.peers()
        if not remote_nodes.startup.is_finished or len(peers) < len(remote_nodes.describe_peers()):
            raise Unavailable("a node was lost only recently, or is not linked yet")
        if remote_nodes.is_partitioned():
            raise Unavailable("a running node cannot be reached")
        absent -= await self._ask_listed_hosts(list(absent), remote_nodes, requests)
        for peer in peers:
            if absent:
                absent.difference_update(await requests.call(peer, FIND_PRESENT, list(absent), list[Subject]))
        return absent

    async def _ask_listed_hosts(self, subjects: list[Subject], peers: Peers, requests: PeerRequests) -> set[Subject]:
        """Return the subjects that are where a lookup says, so that the other processes need not be asked."""
        subjects_by_host: dict[NodeMask, list[Subject]] = {}
        located = await gatherResults([peers.locate(subject.realm, _target_of(subject)) for subject in subjects])
        for subject, hosts in zip(subjects, located, strict=True):
            first_bit = hosts.known & -hosts.known
            subjects_by_host.setdefault(first_bit, []).append(subject)

        present: set[Subject] = set()
        for bit, expected in subjects_by_host.items():
            for peer in requests.peers(bit):
                present.update(await requests.call(peer, FIND_PRESENT, expected, list[Subject]))
        return present

    async def find_on_this_node(self, subjects: list[Subject], requests: PeerRequests) -> set[Subject]:
        """Return the subjects that any worker of this node has. Raises ``RelayError``."""
        present = set(self.find_local(subjects))
        for peer in requests.peers():
            if subjects and node_of(peer) == node_of(requests.node):
                present.update(await requests.call(peer, FIND_PRESENT, subjects, list[Subject]))
        return present

    def find_local(self, subjects: list[Subject]) -> list[Subject]:
        """Return the subjects that this process has."""
        member_ids = cache(self._member_ids)
        present = []
        for subject in subjects:
            if subject.user:
                is_present = self._presence.users.is_online(subject.realm, subject.user)
            elif not subject.channel:
                is_present = subject.session in self._hub.sessions
            elif subject.session:
                is_present = subject.session in member_ids(subject.realm, subject.channel)
            else:
                is_present = bool(member_ids(subject.realm, subject.channel))
            if is_present:
                present.append(subject)
        return present

    def _member_ids(self, realm_name: str, name: str) -> set[str]:
        ids = {member.key for member in self._presence.absences.members(realm_name, name)}
        realm = self._hub.realms.get(realm_name)
        channel = None if realm is None else realm.channels.get(name)
        if channel is not None:
            ids.update(subscription.id for session, subscription in channel.members.items() if not session.is_offline)
        return ids


def _target_of(subject: Subject) -> Target:
    if subject.session:
        return Target(SESSION, subject.session)
    return Target(CHOSEN, subject.channel) if subject.channel else Target(USER, subject.user)
