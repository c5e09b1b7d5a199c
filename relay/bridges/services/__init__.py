"""Forwards procedure calls to external HTTP, gRPC and rpcx services.

::

    call ─▶ provider ─▶ balancer: picks an instance ─▶ http_client, grpc_client or rpcx_client ─▶ the service
                           ▲ the registry and health checks

``connections`` holds the connections of ``grpc_client`` and ``rpcx_client``.
``grpc_headers`` keeps one call's enormous headers from ending the connection of ``grpc_client``.
"""
