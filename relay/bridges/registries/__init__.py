"""Servers that know who is there, each as a ``Catalog``.

================================================  ======================================================================
``catalog``                                       what all of them can do; an instance; asking again and again
``web``                                           questions over HTTP, to one server after the other
``etcd``, ``consul``, ``zookeeper``,              leases; checks; ephemeral nodes; slices of endpoints
``kubernetes``
``nodes``                                         ``IRegistry`` over any of them: nodes find each other
================================================  ======================================================================

relay asks every few seconds and watches nothing: a question is the same after any fault, and a watch is not.
"""
