"""The type of a complete reactor. Code that needs only a part of it should name that part, such as ``IReactorTime``."""

from twisted.internet import interfaces


class IReactor(
    interfaces.IReactorCore,
    interfaces.IReactorTime,
    interfaces.IReactorTCP,
    interfaces.IReactorUDP,
    interfaces.IReactorUNIX,
    interfaces.IReactorMulticast,
    interfaces.IReactorSocket,
    interfaces.IReactorFDSet,
    interfaces.IReactorThreads,
    interfaces.IReactorProcess,
    interfaces.IReactorPluggableNameResolver,
):
    """The interfaces that every reactor which relay supports provides. It is used only in annotations."""
