"""A plugin that lists the operations that a node's clients request, in the file ``$OPERATIONS_FILE``."""

import json
import os

from zope.interface import implementer

from relay.interfaces import IRelayPlugin
from relay.test.support.stores.operations import operation_of
from relay.wire import kinds

FILE_VARIABLE = "OPERATIONS_FILE"


@implementer(IRelayPlugin)
class Recorder:
    name = "recorder"

    def __init__(self):
        self._recorded = set()

    def before_message(self, session, message):
        body = json.loads(message.body) if message.kind == kinds.QUEUE_KIND else None
        operation = operation_of(kinds.KINDS[message.kind], message.name, body)
        if operation not in self._recorded:
            self._recorded.add(operation)
            with open(os.environ[FILE_VARIABLE], "a", encoding="utf-8") as file:
                print(operation, file=file)
        return message
