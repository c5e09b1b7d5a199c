"""Messages between nodes: publications, pushes and questions of clients, on links beside those of Raft.

    core ── IElsewhere ─▶ ``delivery`` ─▶ ``post`` ─▶ links ─▶ ``arrivals`` ── IHere ─▶ core of another node

===================================  ===================================================================================
``exchange``                         all of it, put together
``delivery``, ``questions``          what clients here want of other nodes; who has not answered
``arrivals``                         what clients of other nodes want here
``pushes``                           the plain pushes among that, in compiled code
``announcements``, ``interest``      what other nodes must know of this one, and when they do
``directory``, ``mirror``            what is known of them: who has what; members that are watched here
``parted``                           the tables of the directory, which grow in short steps
``comparisons``                      those members are asked for again, where something may have been missed
``neighbour``, ``neighbours``        the other nodes, their links and losses
``processes``                        the workers of all nodes reach each other over the links of the nodes
``work``                             what workers and leaders are asked beside messages
``far_history``, ``telling``         a history that one of them has for the others; who hears of what is stored
``routes``, ``paths``, ``ways``      through other nodes where there is no direct link; the cheapest path; the bytes
``meeting``                          a node that starts serves clients when it knows them
``post``, ``crowding``, ``batches``  one frame a turn; a node that does not take it; the bytes
===================================  ===================================================================================
"""
