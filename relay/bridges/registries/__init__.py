"""Service discovery through external registries. Each backend implements ``ServiceCatalog``.

Modules:
    base             the catalog interfaces, ``Instance``, ``Record`` and the polling loop
    http_client      HTTP requests with failover between a registry's servers
    etcd, consul,
    zookeeper,
    kubernetes,
    nacos,
    servicecomb      the backends
    node_discovery   lets nodes find each other through any backend

relay polls every few seconds instead of watching, because a failed poll needs no recovery: the next poll returns the
complete state.
"""
