"""The topology over HTTP, for nodes without gRPC. `_follower` gets it as the messages of gRPC."""

import json
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from http.client import HTTPException
from time import monotonic
from typing import Any, TypeVar

from ._errors import TopologyError
from ._http import RESPONSE_MAX_BYTES, HttpPool
from ._outcome import AttemptError
from .v1 import clusterkit_pb2 as pb

T = TypeVar("T")

_STATUSES = {name.removeprefix("NODE_STATUS_").lower(): name for name, _ in pb.NodeStatus.items()}


def fetch(
    pool: HttpPool, address: str, headers: Mapping[str, str], known_epoch: int, timeout: float
) -> pb.GetTopologyResponse:
    """Does what `GetTopology` does, or raises `AttemptError`."""
    condition = {"if-none-match": f'"{known_epoch}"'} if known_epoch else {}
    try:
        response = pool.send(address, "GET", "/v1/topology", None, {**headers, **condition}, timeout)
        return pb.GetTopologyResponse(topology=_decode(_topology, response.body))
    except TopologyError as error:
        # Not a node, so another seed may help.
        raise AttemptError(str(error)) from error
    except AttemptError as error:
        if error.status == 304:
            return pb.GetTopologyResponse()
        raise


class Watch:
    """The events of `/v1/watch`. One thread iterates, and another may cancel."""

    def __init__(self, pool: HttpPool, address: str, headers: Mapping[str, str], after: int, timeout: float) -> None:
        self._pool, self._address, self._after, self._timeout = pool, address, after, timeout
        self._headers = {**headers, "accept": "text/event-stream", "prefer": "deltas"}
        self._socket: socket.socket | None = None
        self._is_cancelled = False

    def cancel(self) -> None:
        self._is_cancelled = True
        if self._socket:
            with suppress(OSError):
                # The method of `SSLSocket` would turn TLS off under the other thread.
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def __iter__(self) -> Iterator[pb.WatchResponse]:
        event = b""
        try:
            for line in self._lines():
                field, _, value = line.partition(b":")
                if field == b"event":
                    event = value.strip()
                elif field == b"data" and event == b"topology":
                    yield pb.WatchResponse(topology=_decode(_topology, value))
                elif field == b"data" and event == b"delta":
                    yield pb.WatchResponse(delta=_decode(_delta, value))
                elif not field:
                    yield pb.WatchResponse()
        except (OSError, HTTPException) as error:
            raise AttemptError(repr(error)) from error

    def _lines(self) -> Iterator[bytes]:
        with closing(self._pool.connect(self._address, monotonic() + self._timeout)) as connection:
            self._socket = connection.sock
            if self._is_cancelled:
                return
            connection.request("GET", f"/v1/watch?after={self._after}", headers=self._headers)
            connection.sock.settimeout(None)
            with connection.getresponse() as response:
                if response.status != 200:
                    raise AttemptError.from_http(response.status, response.read(RESPONSE_MAX_BYTES))
                while (line := response.readline(RESPONSE_MAX_BYTES)).endswith(b"\n"):
                    yield line


def _decode(convert: Callable[[Any], T], text: bytes) -> T:
    try:
        return convert(json.loads(text))
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise TopologyError(f"the document is malformed: {error!r}") from error


def _topology(document: Any) -> pb.Topology:
    ids = dict(enumerate(node["raft_id"] for node in document["nodes"]))
    # For `md5`, the document has no `reduce`.
    hashing = {"reduce": "modulo", **document["hash"]}
    rows = [
        pb.Row(
            partition=partition,
            epoch=document["epochs"][partition],
            primary=None if primary == -1 else ids[primary],
            replicas=[ids[at] for at in document["replicas"][partition]],
            behind=[ids[at] for at in document.get("behind", {}).get(str(partition), ())],
            joining=[ids[at] for at in document.get("joining", {}).get(str(partition), ())],
        )
        for partition, primary in enumerate(document["primaries"])
    ]
    return pb.Topology(
        **_fields(document, "cluster", "generation", "epoch"),
        hash=pb.Hash(**_fields(hashing, "algorithm", "encoding", "reduce", "seed"), partition_count=hashing["modulo"]),
        nodes=map(_node, document["nodes"]),
        rows=rows,
    )


def _delta(document: Any) -> pb.TopologyDelta:
    columns = ("partition", "epoch", "primary", "replicas", "behind", "joining")
    return pb.TopologyDelta(
        **_fields(document, "cluster", "base_epoch", "epoch", "removed"),
        nodes=map(_node, document.get("nodes", ())),
        rows=[pb.Row(**dict(zip(columns, row, strict=False))) for row in document.get("rows", ())],
    )


def _node(node: Any) -> pb.Node:
    status = _STATUSES.get(node["status"])
    return pb.Node(**_fields(node, "raft_id", "id", "address", "services", "zone"), status=status)


def _fields(document: Any, *names: str) -> dict[str, Any]:
    return {name: document.get(name) for name in names}
