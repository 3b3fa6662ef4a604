"""For applications behind `clusterkit-agent`: durable objects, hooks, owned jobs and the local API."""

from ._api import Placement
from ._asgi import Agent, Copy, Release
from ._jobs import Owned
from ._object import ConflictError, ListedObject, Object, PartialWriteError

__all__ = [
    "Agent",
    "ConflictError",
    "Copy",
    "ListedObject",
    "Object",
    "Owned",
    "PartialWriteError",
    "Placement",
    "Release",
]
