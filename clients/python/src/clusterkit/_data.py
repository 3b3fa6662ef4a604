"""The requests for custom data, and what their responses mean. Sans-IO: both clients and the agent's API send them."""

import json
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
