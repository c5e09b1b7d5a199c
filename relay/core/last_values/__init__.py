"""Last values: the latest message of each channel, which MQTT calls a retained message.

table, requests     storing and reading last values
pages               last values that are read from the store on demand
replicated          last values in a cluster
copies              replacing the values of a process that may have missed changes
completeness        whether a process has all acknowledged values
views, view_access  the requests of views, and who may make them
feeds, log          the changes of the patterns that are viewed
data_import         moving a former single node's last values into a cluster
"""
