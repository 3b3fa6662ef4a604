"""The requests for custom data, and what their responses mean. Sans-IO: both clients and the agent's API send them."""

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Generic, TypeVar
from urllib.parse import quote

from ._errors import RefusedError
from ._http import Response, with_query

T = TypeVar("T")

# A cluster has no more keys.
KEYS_MAX = 4096


@dataclass(frozen=True, slots=True)
class DataValue:
    """A value of custom data. Every write gives it a higher `version`."""

    value: bytes
    version: int


@dataclass(frozen=True)
class DataRequest(Generic[T]):
    method: str
    path: str
    read: Callable[[Response], T]
    body: bytes | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    # The statuses of errors that are results.
    results: Mapping[int | None, T] = field(default_factory=dict)

    def recover(self, error: RefusedError) -> T:
        if error.status not in self.results:
            raise error
        return self.results[error.status]


class AsyncData(ABC):
    """Custom data as coroutines, for the asyncio client and the agent's local API."""

    async def get_data(self, key: str, *, consistent: bool = True) -> DataValue | None:
        """Returns custom data. Without `consistent`, it asks no other node, and can miss the latest writes."""
        return await self._data(get(key, consistent))

    async def set_data(self, key: str, value: bytes) -> int:
        """Writes custom data, and returns its version."""
        return await self._data(put(key, value))

    async def compare_and_set(self, key: str, expected: int | None, value: bytes) -> int | None:
        """Writes if the value has the version `expected`, or with `None` does not exist. Otherwise returns `None`."""
        return await self._data(put_if(key, expected, value))

    async def delete_data(self, key: str) -> None:
        """Deletes custom data, if there is any under `key`."""
        await self._data(delete(key))

    async def list_data(self, prefix: str = "") -> dict[str, int]:
        """Returns the keys of custom data that begin with `prefix`, with their versions."""
        return await self._data(list_keys(prefix))

    @abstractmethod
    async def _data(self, request: DataRequest[T]) -> T:
        """Sends `request`, and returns its result."""


def get(key: str, consistent: bool) -> DataRequest[DataValue | None]:
    path = _path(key) + ("?consistent=true" if consistent else "")
    return DataRequest("GET", path, lambda it: DataValue(it.body, _version(it)), results={404: None})


def put(key: str, value: bytes) -> DataRequest[int]:
    return DataRequest("PUT", _path(key), _version, value)


def put_if(key: str, expected: int | None, value: bytes) -> DataRequest[int | None]:
    condition = {"if-none-match": "*"} if expected is None else {"if-match": f'"{expected}"'}
    return DataRequest("PUT", _path(key), _version, value, condition, results={412: None})


def delete(key: str) -> DataRequest[None]:
    return DataRequest("DELETE", _path(key), lambda _: None, results={404: None})


def list_keys(prefix: str) -> DataRequest[dict[str, int]]:
    path = with_query("/v1/data", {"prefix": prefix, "limit": str(KEYS_MAX)})
    return DataRequest("GET", path, lambda it: {key["key"]: key["version"] for key in json.loads(it.body)["entries"]})


def _path(key: str) -> str:
    if not key:
        raise ValueError("key is '', must have 1 byte or more")
    # Libraries resolve the segments `.` and `..`.
    return "/v1/data/" + quote(key, safe="").replace(".", "%2E")


def _version(response: Response) -> int:
    return int(response.headers["etag"].strip('"'))
