"""Remote procedure calls (RPC), known as ``pull`` in the protocol.

procedures        registers providers and routes calls
load_balancing    chooses among a procedure's providers
sticky_routes     routes calls by label or bound key
rival_providers   removes duplicate providers after a network partition
abandoned_providers
                  makes a client's earlier session yield to its later one
disconnected_providers
                  decides when a provider yields to a new session of its user
takeover          replaces the providers on other nodes
pending_calls     tracks calls until they are answered
provider_limit    reports a provider that has too many unanswered calls
remote_calls      calls between nodes
system_access     access control for the server's ``$`` procedures
local_access      opens some of those to local clients
key_group_access  the same for the procedures of key groups
"""
