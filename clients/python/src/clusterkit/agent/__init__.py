"""For ASGI behind `clusterkit-agent`: hooks, owned jobs and the local API."""

from ._api import Placement
from ._asgi import Agent, Copy, Release
from ._jobs import Owned

__all__ = ["Agent", "Copy", "Owned", "Placement", "Release"]
