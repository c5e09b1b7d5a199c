"""What relay needs around ``relay.dialects.majula`` to be a node of Majula.

capability    the service
home          what the network asks of the core
openings      other nodes' calls for streams, to ``tunnels`` and ``files``
connections   connections that no listener has accepted: dialled links, and those of members
starts        tunnels and file transfers that begin at relay
check         mistakes in the section
"""
