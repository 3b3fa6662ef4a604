"""Maps keys to partitions, as `docs/reference/hashing.md` defines."""

import hashlib
from collections.abc import Callable

import xxhash

from ._errors import TopologyError
from .v1 import clusterkit_pb2 as pb

PARTITIONS_MAX = 65_536


def _fnv1a_32(key: bytes) -> int:
    value = 0x811C9DC5
    for byte in key:
        value = (value ^ byte) * 0x01000193 & 0xFFFFFFFF
    return value


def _md5(key: bytes) -> int:
    return int.from_bytes(hashlib.md5(key, usedforsecurity=False).digest()[:4], "big")


def _sha256(key: bytes) -> int:
    return int.from_bytes(hashlib.sha256(key).digest()[:8], "big")


_ALGORITHMS: dict[str, tuple[Callable[[bytes], int], str, str]] = {
    "xxh3_64": (xxhash.xxh3_64_intdigest, "uint64", "multiply_shift"),
    "md5": (_md5, "big_endian_uint32", "modulo"),
    "fnv1a_32": (_fnv1a_32, "uint32", "modulo"),
    "sha256": (_sha256, "big_endian_uint64", "multiply_shift"),
}


def partitioner(config: pb.Hash) -> Callable[[bytes], int]:
    """Returns the function from a key to its partition. Never guesses: that would send keys to the wrong nodes."""
    name, count = config.algorithm.removesuffix("+groups"), config.partition_count
    if name not in _ALGORITHMS:
        raise TopologyError(f"hash.algorithm is {config.algorithm!r}, must be one of {', '.join(_ALGORITHMS)}")
    digest, encoding, reduce = _ALGORITHMS[name]
    for field, known in (("encoding", encoding), ("reduce", reduce), ("seed", 0)):
        if getattr(config, field) != known:
            raise TopologyError(f"hash.{field} is {getattr(config, field)!r}, must be {known}")
    if not 1 <= count <= PARTITIONS_MAX:
        raise TopologyError(f"hash.partition_count is {count}, must be 1 to {PARTITIONS_MAX}")
    has_groups = name != config.algorithm

    def partition(key: bytes) -> int:
        if has_groups:
            group, closed, _ = key.partition(b"{")[2].partition(b"}")
            key = group if group and closed else key
        return digest(key) % count if reduce == "modulo" else digest(key) * count >> 64

    return partition
