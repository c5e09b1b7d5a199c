"""Finds out which settings of the configuration schema the model of access draws.

A setting is named by its section's class and its own name, such as ``Jwt.audience``. A section that occurs in several
places therefore counts once.
"""

from collections import defaultdict
from functools import cache

import msgspec
from hypothesis import Phase, given, seed, settings
from msgspec import inspect

from relay.config import Config
from relay.test.support.access import connect_proxy, guests, spellings
from relay.test.support.access import strategies as draw
from relay.test.support.access.comparison import BATCH_SIZE
from relay.test.support.access.model import Model
from relay.test.support.access.nodes import settings_of
from relay.test.support.access.sites import strategies as site_strategies
from relay.test.support.access.sites.application import APPLICATION_URL
from relay.test.support.access.sites.nodes import settings_with_addresses
from relay.test.support.access.sites.world import LISTENERS
from relay.test.support.strategies import runs

BATCHES = 12


def find_sections(type_, found=None):
    """Return the classes of all the sections in an inspected type, however deeply they are nested."""
    found = set() if found is None else found
    if isinstance(type_, inspect.StructType):
        if type_.cls in found:
            return found
        found.add(type_.cls)
    if isinstance(type_, inspect.Type | inspect.Field):
        children = msgspec.structs.astuple(type_)
    else:
        children = type_ if isinstance(type_, tuple) else ()
    for child in children:
        find_sections(child, found)
    return found


def all_settings(schema=Config):
    """Return the name of every setting. A name occurs twice if two sections have the same class name."""
    sections = find_sections(inspect.type_info(schema))
    return sorted(f"{section.__name__}.{name}" for section in sections for name in section.__struct_fields__)


def varying_settings(configurations):
    """Return the settings that some of these configurations write, and that do not always have the same value."""
    written = set()
    values = defaultdict(set)

    def collect(source, parsed):
        if isinstance(parsed, tuple):
            for item, parsed_item in zip(source, parsed, strict=True):
                collect(item, parsed_item)
        elif isinstance(parsed, msgspec.Struct):
            for name in parsed.__struct_fields__:
                setting = f"{type(parsed).__name__}.{name}"
                value = getattr(parsed, name)
                values[setting].add(None if value is msgspec.UNSET else msgspec.json.encode(value))
                if name in source:
                    written.add(setting)
                    collect(source[name], value)

    for configuration in configurations:
        collect(configuration, msgspec.convert(configuration, Config))
    return {setting for setting in written if len(values[setting]) > 1}


def sample(strategy):
    """Return one seeded batch of a strategy's values."""
    values = []

    @seed(0)
    @settings(runs(BATCH_SIZE), database=None, phases=[Phase.generate])
    @given(strategy)
    def collect(value):
        values.append(value)

    collect()
    return values


@cache
def drawn_settings():
    """Return the settings that vary in a seeded sample of what the model's strategies generate."""
    for_channels = []
    for_sites = []

    @settings(runs(BATCH_SIZE), database=None, phases=[Phase.generate])
    @given(draw.configurations, draw.policies, draw.choice(*draw.HOOKS), site_strategies.sites)
    def collect(configuration, policy, hooks, site):
        for_channels.append(settings_of(Model(configuration, hooks, policy), APPLICATION_URL))
        for_sites.append(settings_with_addresses(site, dict.fromkeys(LISTENERS, 8080)))

    for_spellings = [{"listeners": spellings.listener_settings(uris)} for uris in sample(spellings.listener_spellings)]
    for_proxies = [connect_proxy.settings_of(proxy, APPLICATION_URL) for proxy in sample(connect_proxy.proxies)]
    for_guests = sample(guests.configurations)
    for number in range(BATCHES):
        seed(number)(collect)()
    # A setting does not vary merely because one part of the model fixes it, and the other leaves it out.
    parts = (for_channels, for_sites, for_spellings, for_proxies, for_guests)
    return set().union(*map(varying_settings, parts))
