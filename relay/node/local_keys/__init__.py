"""Keys, leases and elections on a node that runs alone, with the state machine that a cluster uses."""
