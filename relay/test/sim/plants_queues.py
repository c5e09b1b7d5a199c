"""Mutants of replicated queues, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "same-key-in-each-life",
        "core.queues.cluster.requests",
        "{OWN_KEY}{self._incarnation}.{self._puts}",
        "{OWN_KEY}{self._incarnation[:2]}.{self._puts}",
    ),
    (
        "same-key-on-each-node",
        "core.queues.cluster.requests",
        "{OWN_KEY}{self._incarnation}.{self._puts}",
        "{OWN_KEY}{self._puts}",
    ),
    (
        "forgotten-requests-wait",
        "core.queues.cluster.requests",
        "if pending.consumer is consuming and not pending.request.anew:",
        "if False:",
    ),
    (
        "gone-meanwhile-not-told",
        "core.queues.cluster.proxy",
        "if present is None and answer.kind != kinds.ERROR:",
        "if False:",
    ),
    (
        "leaderless-consumer-gives-up",
        "core.queues.cluster.proxy",
        "            self._hub.wheel.call_later(LEADER_POLL_S, self.schedule_check)  # retry until"
        " the queue has a leader\n",
        "",
    ),
    (
        "joins-twice",
        "core.queues.cluster.proxy",
        "if not consumer.joining and self.nodes.leader(",
        "if self.nodes.leader(",
    ),
    (
        "follower-serves",
        "core.queues.cluster.leader",
        "        if not self._nodes.leads(realm, queue):\n",
        "        if not self._nodes.leader(realm, queue):\n",
    ),
    (
        "stand-ins-of-the-dead-stay",
        "core.queues.cluster.leader",
        "            proxy.end_timer = self._hub.wheel.call_later(self._grace_s(proxy), end)\n",
        "",
    ),
    (
        "stand-ins-outlive-queues",
        "core.queues.cluster.leader",
        "        for proxy in list(self._proxies.values()):\n            self._release(proxy)\n",
        "        pass\n",
    ),
    (
        "ended-stand-in-stays",
        "core.queues.cluster.leader",
        "            queues.ended(session)\n            self._release(session)\n",
        "            queues.ended(session)\n",
    ),
    ("old-leader-goes-on", "core.queues.cluster.failover", "            queue.unload()\n", ""),
)
