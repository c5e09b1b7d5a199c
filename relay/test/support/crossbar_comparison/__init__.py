"""Compares the messages that clients receive from Crossbar.io with those that they receive after an import.

routers      the configuration, and the processes that run it on Crossbar and on relay
clients      WAMP clients that record what they receive
transcript   the record, in which the values that differ from run to run are replaced by names
scenarios    the logins, meta procedures, meta events and bridge requests
differences  compares two transcripts, and checks the result against the manual
"""
