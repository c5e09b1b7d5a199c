"""The fault campaign, which combines deployments, faults and workloads. ``catalog`` lists all three.

A ``Deployment`` runs the servers and says which of its parts can fail. A fault, in one of the ``*_faults`` modules,
breaks and repairs such a part. A ``Workload`` runs clients and checks what they were told. ``command`` has the usage.
"""
