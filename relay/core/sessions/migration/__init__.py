"""Sessions that go on at another node: their client came back there, or their node is about to stop.

::

    client ── hello, resume ─▶ new node ── take ──▶ old node: the session's state; it goes on collecting
                                 │ enters it in its tables: it is told to all, and collects too
                                 │ mark ─▶ every other node ── marked ─▶ both: from now on messages go to the new one
                                 │◀── what was collected, counts ── old node, when all have said so
                                 ▼
                               welcome: resumed, and what the client lacks

What others send goes to both meanwhile. Each node marks the moment from which the new one has it all: before it the old
one takes what comes from there, behind it the new one. So nothing is lost, and nothing comes twice. The old node stays
between the session and the pulls that were under way until they are over.

=============  =====================================================================================================
``moves``      one per node: what clients, and other nodes, ask for
``fetching``   the search for a session that a client asks for
``leaving``    a session of this node that another one takes, and what comes for it later
``arriving``   one that this node takes
``stopping``   the sessions of a node that is about to stop
``order``      what it said before it moved is not overtaken
``pulls``      pulls that the node before is still between
``watching``   its list of a channel's members, where nodes know different ones
``records``    what the nodes say to each other
=============  =====================================================================================================
"""
