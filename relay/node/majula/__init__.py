"""What relay needs around ``relay.dialects.majula`` to be a node of Majula.

capability    the service, and what the network asks of the core
connections   connections that no listener has accepted: dialled links, and those of members
check         mistakes in the section
"""
