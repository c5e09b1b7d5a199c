"""Mutants of session migration, as ``(name, module, old, new)``."""

PLANTS = (
    (
        "received-forgotten",
        "core.sessions.migration.incoming",
        "session.received = final_state.received",
        "session.received = 0",
    ),
    (
        "not-awaited-here",
        "core.sessions.migration.incoming",
        "        session.is_reconnect_expected = initial_state.awaited\n",
        "",
    ),
    (
        "arrival-never-over",
        "core.sessions.migration.incoming",
        "        self._migrations.arrivals.end(self._ticket)\n        done(None, error)",
        "        done(None, error)",
    ),
    (
        "clear-before-others-left",
        "core.sessions.migration.outgoing",
        "migrations.departures.when_finished().addCallback(lambda _: self._done or self._reply(step))",
        "self._reply(step)",
    ),
    ("withheld-presence-counts-as-seen", "core.sessions.migration.presence", "in reversed(withheld):", "in ():"),
    (
        "never-arrived-stays-member",
        "core.sessions.migration.outgoing",
        "for subscription, member in self._members:  # it never arrived",
        "for subscription, member in ():",
    ),
    (
        "arrived-and-told-left",
        "core.sessions.migration.outgoing",
        "            self.arrived = True\n            self._members = []\n",
        "            self.arrived = True\n",
    ),
    (
        "any-mark-is-arrival",
        "core.sessions.migration.outgoing",
        "elif self.departed and node & self._new_node_mask and not self.arrived:",
        "elif self.departed and not self.arrived:",
    ),
    (
        "own-calls-not-waited-for",
        "core.sessions.migration.outgoing",
        "bool(session.outgoing_calls or session.incoming_calls)",
        "bool(session.incoming_calls)",
    ),
    ("marks-of-any-move", "core.sessions.migration.manager", "and moving.name == marker.move:", ":"),
    (
        "taken-while-it-moves",
        "core.sessions.migration.manager",
        "        if session.custody is not Custody.HELD:\n"
        '            raise errors.Unavailable("the session is already migrating")\n',
        "",
    ),
    (
        "all-moves-over-at-once",
        "core.sessions.migration.manager",
        "        by_name.pop(leaving.name, None)\n",
        "        by_name.clear()\n",
    ),
    ("earlier-hello-wins-here", "core.sessions.migration.lookup", " or resumes.is_overtaken(session, waited_s):", ":"),
    (
        "hello-as-old-as-welcome",
        "core.sessions.migration.lookup",
        "resumes.record_resume(session, waited_s)",
        "resumes.record_resume(session)",
    ),
    ("stops-before-arrival", "core.sessions.migration.handover", "move.busy or not move.arrived for", "move.busy for"),
    (
        "stops-under-calls",
        "core.sessions.migration.handover",
        "move.busy or not move.arrived for",
        "not move.arrived for",
    ),
    (
        "stops-without-a-last-word",
        "core.sessions.migration.handover",
        "IDLE_ROUNDS: Final = 2",
        "IDLE_ROUNDS: Final = 1",
    ),
    (
        "early-answer-forgotten",
        "core.sessions.migration.pending_calls",
        "            if seq not in self._answered:\n",
        "            if True:\n",
    ),
    (
        "answered-stays-open",
        "core.sessions.migration.pending_calls",
        "            if isinstance(finished, MigratedOutboundCall | MigratedInboundCall):\n"
        "                finished.finish()\n",
        "",
    ),
    (
        "calls-of-a-lost-origin-stay",
        "core.sessions.migration.pending_calls",
        "        if self.lost:\n            self.fail_forwarded_calls()\n",
        "",
    ),
    (
        "lost-nodes-are-no-difference",
        "core.sessions.migration.outgoing",
        "presence.seen_members(migrations, session, self._missed),",
        "{},",
    ),
    (
        "second-watcher-does-not-wait",
        "core.sessions.migration.presence",
        "        if (realm.name, name) in listing:\n",
        "        if queries and (realm.name, name) in listing:\n",
    ),
    (
        "list-before-watching-is-known",
        "core.sessions.migration.presence",
        "        migrations.remote_nodes.when_announced(query)\n",
        "        query()\n",
    ),
    (
        "behind-answered-at-once",
        "core.sessions.migration.manager",
        "lambda _: self.departures.when_finished()",
        "lambda _: None",
    ),
    (
        "push-to-session-unmarked",
        "core.internode.inbound",
        "        internode.GROUP,\n",
        "        internode.SESSION, internode.GROUP,\n",
    ),
    ("group-event-needs-mark", "core.internode.inbound", "        internode.GROUP,\n", ""),
    (
        "push-to-procedure-needs-mark",
        "core.internode.inbound",
        "        internode.PROCEDURE,\n",
        "",
    ),
    (
        "moved-here-not-asked",
        "core.rpc.remote_calls",
        "        if self._is_local(session, target, call.message, target.connected_only and bool(untried_mask)):\n",
        "        if False:\n",
    ),
)
