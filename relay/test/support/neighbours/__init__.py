"""The test of neighbours: whatever one client does within its own limits, another realm's requests still succeed.

- ``holdings``: each thing that a client can hold or store, and how to take all of it.
- ``site``: the nodes, and the requests of the other realm.
- ``one_realm``: the same for the users of one realm, on the site that ``relay new`` writes.
- ``all_at_once``, ``protocols``: one user of that site takes all the memory and processor time that they can.
- ``connection``: a client that sends many requests without waiting for each answer.
- ``plugin``: the application that the nodes run.

``relay/test/data/neighbour_limits.toml`` lists the limits that no holding reaches, each with its reason.
"""
