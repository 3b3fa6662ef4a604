"""Reads the agent's stream `/v1/owned`. It runs in a thread, so that a busy event loop shortens no lease."""

import json
from collections.abc import Iterator, Mapping
from contextlib import closing
from http.client import HTTPConnection

from .._clock import monotonic
from .._outcome import AttemptError

# The agent sends the first line at once, and then at least four lines a second.
FIRST_LINE_LATE, NEXT_LINE_LATE = 0.05, 0.5
STREAM_TIMEOUT = 5.0


def leases(address: str, headers: Mapping[str, str]) -> Iterator[tuple[float, Mapping[str, int]]]:
    """Yields a time, and the tokens of the partitions that this process owns until then.

    It ends after a late line: a delay of the request, or a suspend, would shorten every later lease of the stream.
    """
    with closing(HTTPConnection(address, timeout=STREAM_TIMEOUT)) as connection:
        connection.connect()
        sent_at = monotonic()
        connection.request("GET", "/v1/owned", headers=headers)
        with connection.getresponse() as response:
            if response.status != 200:
                raise AttemptError.from_http(response.status, response.read())
            due = sent_at + FIRST_LINE_LATE
            for line in response:
                received_at, lease = monotonic(), json.loads(line)
                yield sent_at + lease["until_ms"] / 1000, lease["partitions"]
                if received_at > due:
                    return
                due = received_at + NEXT_LINE_LATE
