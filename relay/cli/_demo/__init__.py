"""``relay demo``: a temporary cluster with a little traffic.

command.py    the command
tour.py       the sequence of events, and what is printed
cluster.py    configures, starts and kills the nodes
plugin.py     the nodes' plugin
traffic.py    the clients
"""
