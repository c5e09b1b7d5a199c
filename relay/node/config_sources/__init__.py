"""Serves ``$config``, mirrors directories and registry prefixes into it, and writes changes back to writable ones.

app_config  the ``$config`` procedures
service     elects one process for each source, polls the source, and reports its problems
mirror      one round: compares the documents with the entries, and copies what has changed
records     what the store remembers about each mirrored entry; refuses writes that would be lost
capacity    how much clients may write to a source
documents   the interface of a source, and the mapping between paths and names
directory   a directory as a source
registry    a prefix in etcd or Consul as a source
"""
