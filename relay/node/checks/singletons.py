"""Checks that the deployment can hold the elections of the plugins' ``@singleton`` methods."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from relay.app.tasks import singletons_of
from relay.config import Config
from relay.node.data_layout import has_separate_stores


def singleton_problems(config: Config, plugins: Iterable[Any]) -> Iterator[str]:
    """Yield an error message for each task that needs a store which the nodes do not share."""
    if not has_separate_stores(config):
        return
    for plugin in plugins:
        for name, method in singletons_of(plugin).items():
            if not method.is_light:
                yield (
                    f"the task {plugin.name}.{name} has @singleton, but these nodes share no store for its election; "
                    "use a cluster or store.kind: redis, or @singleton(light=True) if it may sometimes run twice"
                )
