"""Clients that run inside the node. ``relay.core.sessions.in_process`` says what their sessions may do.

service              opens the clients of ``node.connect()``, and winds them down with the node
runtime              the event loop adapter of those clients
callback_host        runs their callbacks as invocations
tracing              continues an invocation's trace in their messages
following            subscribes for an operator, who has only the admin API
components           runs Autobahn components
component_session    imports a component, and connects one instance of it
component_callbacks  runs that instance's callbacks as invocations
"""
