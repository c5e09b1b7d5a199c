"""The promises that must hold in every deployment, mostly across a fault. ``test_conformance_*`` run them.

Each module has the behaviours of one subject. A behaviour of one of these phases yields once, where the fault happens:

``restart``
    All nodes stop in order, and start again.
``outage``
    All processes of relay are killed together, and start again. Redis keeps running.
``join``, ``leave``, ``crash``
    ``fleet.changed`` joins, stops or is killed. A single process has none of these, and workers have no ``leave``.

After the first two, the endpoints lead to the new processes, so clients can reconnect.

A behaviour runs only where its feature is shared, and in a mesh most stored data is kept per node. If the promise holds
there for a client that stays with one node, name the feature ``messages and calls``, which every deployment shares.
"""

import importlib
import pkgutil

MODULES = [importlib.import_module(module.name) for module in pkgutil.iter_modules(__path__, f"{__name__}.")]
