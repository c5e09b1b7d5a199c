"""Last values: the latest message of each channel, which MQTT calls a retained message.

base                the interface, of which the deployment chooses one of these implementations:
  table             a table that this process owns
  stored            such a table, whose values are written to the node's store
  following         a table that follows an authority: a Raft log, or worker 0
  reader            a reader of Redis, which holds no values
writes              writing published values to their store
requests            sending last values to clients
copies              loading a table, at a start or after its process may have missed changes
corrections         sending a value or removal to the subscribers that have missed its live event
completeness        whether a process has all acknowledged values
views, view_access  the requests of views, and who may make them
feeds               the changes of the patterns that are viewed
data_import         moving a former single node's last values into a cluster
"""
