"""Checks and normalises the arguments of a client. No error shows a token."""

import base64
import hashlib
import re
import ssl
import threading
from collections.abc import Iterable
from contextlib import suppress
from os import PathLike
from pathlib import Path

_BLANK = " \t\r\n\ufeff\xa0\"'"


def parse_seeds(seeds: str | Iterable[str]) -> list[str]:
    """Returns 1 to 256 addresses as `host:port`. In one string, commas, semicolons or white space separate them."""
    addresses = []
    for seed in re.findall(r"[^,;\s]+", seeds) if isinstance(seeds, str) else seeds:
        found = re.fullmatch(r"(?:(?:https?|tcp)://)?((?:[\w.-]+|\[[\w:.%]+\]):(\d{1,5}))/?", seed.strip(_BLANK), re.I)
        if not found or not 0 < int(found[2]) < 65_536:
            raise ValueError(f"a seed is {'ck1_...' if 'ck1_' in seed.lower() else seed!r}, must be host:port")
        addresses.append(found[1])
    if not 1 <= len(addresses) <= 256:
        raise ValueError(f"seeds has {len(addresses)} addresses, must have 1 to 256")
    return addresses


def parse_token(text: str) -> str:
    """Returns the token in its canonical form, after it has checked the checksum."""
    found = re.fullmatch(r"ck1_(join|read|data|operate)_([a-z2-7]{56})", text.strip(_BLANK).lower())
    if not found:
        raise ValueError("token must be `ck1_read_`, `ck1_data_` or `ck1_operate_` and 56 letters and digits")
    secret = base64.b32decode(found[2], casefold=True)
    if hashlib.sha256(found[1].encode() + secret[:32]).digest()[:3] != secret[32:]:
        raise ValueError("token has a wrong character: copy it again")
    return found[0]


def load_ca(ca_file: str | PathLike[str]) -> tuple[bytes, ssl.SSLContext]:
    """Returns the certificates in `ca_file`, and a context that trusts only them and checks host names."""
    try:
        pem = Path(ca_file).expanduser().read_text(encoding="utf-8-sig").encode("ascii")
    except UnicodeError:
        raise ValueError(
            f"ca_file is {str(ca_file)!r}, must be saved as UTF-8 and have only ASCII characters, also in comments"
        ) from None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        context.load_verify_locations(cadata=pem.decode())
    except (ssl.SSLError, ValueError):
        raise ValueError(f"ca_file is {str(ca_file)!r}, must contain certificates in PEM") from None
    return pem, context


class CaFile:
    """A `ca.pem` that is loaded again when it has changed, so that a client outlives a rotation of the CA."""

    def __init__(self, path: str | PathLike[str]) -> None:
        self._path, self._lock = Path(path).expanduser().absolute(), threading.Lock()
        self._version, self._loaded = self._stat(), load_ca(path)

    def load(self) -> tuple[bytes, ssl.SSLContext]:
        """Returns what `load_ca` does. While the file is missing or invalid, its last certificates stay in use."""
        with self._lock, suppress(OSError, ValueError):
            # A pipe can be read only once.
            if (version := self._stat()) != self._version and self._path.is_file():
                self._version, self._loaded = version, load_ca(self._path)
        return self._loaded

    def _stat(self) -> tuple[int, int, int]:
        stat = self._path.stat()
        return stat.st_ino, stat.st_size, stat.st_ctime_ns


def check_seconds(least: float, **durations: float) -> None:
    for name, value in durations.items():
        if not least <= value <= threading.TIMEOUT_MAX / 10:
            raise ValueError(f"{name} is {value}, must be {least} to {threading.TIMEOUT_MAX / 10:.0f} seconds")
