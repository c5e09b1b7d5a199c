"""Mutants of the routing directory, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "version-of-another-life",
        "internode.interest",
        "if boot == interest.boot and version <= interest.version else 0",
        "if version <= interest.version else 0",
    ),
    (
        "journal-skips-one",
        "internode.interest",
        "start = version - self.oldest_version\n",
        "start = version - self.oldest_version + (version % 16 == 0)\n",
    ),
    (
        "nothing-new-not-told",
        "internode.interest",
        "return self._started and self._unsent_keys is None",
        "return self._unsent_keys is None",
    ),
    (
        "told-again-stays-stale",
        "internode.directory",
        "            if stale:\n                stale.put(key, 0)\n",
        "",
    ),
    (
        "watchers-follow-members",
        "internode.directory",
        "            if changed_flags & WATCHED:\n",
        "            if changed_flags & WATCHED and changed_flags & HERE:\n",
    ),
    (
        "expected-user-withdrawn",
        "internode.interest_announcer",
        "self.set(key, HERE, interested or key in self._expected_users)",
        "self.set(key, HERE, interested)",
    ),
    (
        "lost-though-moved",
        "internode.remote_presence",
        "                if not self._has_migrated(node, realm, name, key):\n"
        "                    self._emit_event(kinds.LEFT, realm, name, member)",
        "                if True:\n                    self._emit_event(kinds.LEFT, realm, name, member)",
    ),
    (
        "compared-and-not-kept",
        "internode.remote_presence",
        "new_members[key])\n        self.replace_members(node, realm, name, reported)\n",
        "new_members[key])\n",
    ),
    ("unknown-mover-leaves", "internode.remote_presence", "if moved and not is_listed:", "if False:"),
    (
        "claims-not-repeated",
        "internode.exchange",
        "for device in self.remote_nodes.claims:",
        "for device in ():",
    ),
    (
        "push-to-one-place",
        "internode.outbound",
        "            node_mask = self._directory.migrated_sessions.get(target.name) & self._peers.usable_mask\n",
        "            node_mask = self.find_known(realm, target)\n",
    ),
    (
        "silent-members-not-listed",
        "internode.outbound",
        "cached = presence.cached_members(realm, channel, sum(answers)) if question.watch else {}",
        "cached = {}",
    ),
)
