"""Mutants of the links between nodes, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "heard-of-any-link",
        "internode.peers",
        "if not peer.is_linked or ack.link != peer.link_number:",
        "if not peer.is_linked:",
    ),
    (
        "new-life-not-forgotten",
        "internode.peers",
        "            if interest.boot:\n                self._observer.peer_expired(peer)\n",
        "",
    ),
    (
        "new-life-keeps-version",
        "internode.peers",
        "            interest.version = 0\n",
        "",
    ),
    (
        "link-up-says-no-heard",
        "internode.peers",
        "        if peer.info is not None:\n            self.info_received(peer, peer.info)\n\n    def unlinked",
        "\n    def unlinked",
    ),
    (
        "given-up-not-asked-again",
        "internode.peers",
        "if not peer.interest.boot and peer.info is not None:",
        "if False:",
    ),
    (
        "changes-of-given-up-taken",
        "internode.peers",
        "if not (reset or interest.version or interest.is_syncing):",
        "if False:",
    ),
    (
        "begun-stays-lost",
        "internode.peers",
        "            peer.lost_at = None\n            self._mark_usable(peer)",
        "            self._mark_usable(peer)",
    ),
    (
        "heard-is-all",
        "internode.peers",
        "            peer.acked_version = ack.version\n",
        "            peer.acked_version = self._interest.version\n",
    ),
    (
        "loss-ends-all-calls",
        "internode.remote_calls",
        "in self._outgoing.pop_lost(bit):",
        "in self._outgoing._pop_where(lambda call: True):",
    ),
    (
        "answered-is-remembered",
        "internode.remote_calls",
        "if number in link.incoming:  # Otherwise",
        "if True:  # Otherwise",
    ),
    (
        "claim-not-repeated",
        "internode.inbound",
        "if device in self._claims:",
        "if False:",
    ),
    (
        "loss-ends-all-questions",
        "internode.queries",
        "        self.waiting_mask &= ~node\n        self.unsure += 1\n        return not self.waiting_mask",
        "        self.unanswered += 1\n        return True",
    ),
)
