"""What operators, monitors and programs that are no clients see of a node.

    table/ ─▶ operations ─▶ every face: api (HTTP), procedures ($admin.NAME), relay.cli.admin, code in the node
                                └──▶ desk ─▶ messages, channels, queues, sessions, node: who does what was asked

=========================  ============================================================================================
table, operations          what may be asked and told, declared once
desk                       carries it out: the caller's permission, the line in the log
messages, channels, …      one subject each; ``asking`` lets them use the router like a client, ``pages`` makes pages
everywhere, errands        have other nodes do the same, and answer for all: ``merging`` makes one reply of several,
                           ``joined_pages`` one page
traces, ways               follow messages, while somebody looks; ``streams`` and ``parts`` have what other nodes see
refusals, log_lines        what was refused lately, and what helps; the last lines of the log
grpc                       the same for gRPC, from a ``.proto`` file made of the table
api, keys, problems        the HTTP API: its paths, who may use it, its errors; ``openapi`` describes it
other_pages                for APIs that change things by GET: whether a foreign page is behind a request
console                    the operators' pages: plain modules over the HTTP API, checked by their types
site, metrics, figures     the page, health, ``/metrics``; what the node did lately
=========================  ============================================================================================

One more operation is a row in a module of ``table`` and a function that takes it from the desk; faces, help and the
OpenAPI document follow. ``docs/http-api.md`` lists all, and ``python -m relay.test.tools.make_proto`` writes the file
for gRPC anew.
"""
