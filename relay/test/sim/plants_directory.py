"""Mutants of the routing directory, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "version-of-another-life",
        "cluster.routing.interest",
        "if boot == interest.boot and version <= interest.version else 0",
        "if version <= interest.version else 0",
    ),
    (
        "journal-skips-one",
        "cluster.routing.interest",
        "at = version - self.oldest\n",
        "at = version - self.oldest + (version % 16 == 0)\n",
    ),
    (
        "nothing-new-not-told",
        "cluster.routing.interest",
        "return self._started and self._unsent_keys is None",
        "return self._unsent_keys is None",
    ),
    (
        "told-again-stays-stale",
        "cluster.routing.directory",
        "            if stale:\n                stale.put(key, 0)\n",
        "",
    ),
    (
        "watchers-follow-members",
        "cluster.routing.directory",
        "            if changed & WATCHED:\n",
        "            if changed & WATCHED and changed & HERE:\n",
    ),
    (
        "expected-user-withdrawn",
        "cluster.routing.interest_announcer",
        "self.set(key, HERE, interested or key in self._expected)",
        "self.set(key, HERE, interested)",
    ),
    (
        "lost-though-moved",
        "cluster.routing.remote_presence",
        "                if not self._has_migrated(node, realm, name, key):\n"
        "                    self._emit(kinds.LEFT, realm, name, member)",
        "                if True:\n                    self._emit(kinds.LEFT, realm, name, member)",
    ),
    (
        "compared-and-not-kept",
        "cluster.routing.remote_presence",
        "        self.replace_members(node, realm, name, found)\n",
        "",
    ),
    ("unknown-mover-leaves", "cluster.routing.remote_presence", "return (known or not moved) and not", "return not"),
    (
        "claims-not-repeated",
        "cluster.routing.exchange",
        "for realm, user, device in self.delivery.claims:",
        "for realm, user, device in ():",
    ),
    (
        "push-to-one-place",
        "cluster.routing.outbound",
        "            nodes = self._directory.sessions.get(target.name) & self._peers.usable\n",
        "            nodes = self.find(realm, target)\n",
    ),
    (
        "silent-members-not-listed",
        "cluster.routing.outbound",
        "known = mirror.cached_members(realm, name, sum(found.answers)) if question.watch else {}",
        "known = {}",
    ),
)
