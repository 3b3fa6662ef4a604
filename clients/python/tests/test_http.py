"""Tests of single HTTP requests: framing, deadlines, and the connections of the asyncio pool."""

import asyncio
import socket
import threading
import time
from contextlib import asynccontextmanager, closing, suppress

import h11
import pytest
from fakes import LIMIT

from clusterkit import AttemptError, Outcome, _async_http
from clusterkit._async_http import AsyncHttpPool, within
from clusterkit._http import HttpPool
from clusterkit._http1 import prepare, receive

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"

# Responses with their bodies. `None` is an unknown outcome.
RESPONSES = [
    (OK + b"Content-Length: 2\r\n\r\nab", b"ab"),
    (CHUNKED + b"1;x=y\r\na\r\nA\r\n0123456789\r\n0\r\nsum: 1\r\n\r\n", b"a0123456789"),
    (b"HTTP/1.1 103 Hints\r\nlink: a\r\n\r\n" + OK + b"content-length: 1\r\n\r\na", b"a"),
    (b"HTTP/1.0 200\nfolded: \xe4\n b\n\nuntil the end", b"until the end"),
    (b"HTTP/1.1 204 No Content\r\n\r\n", b""),
    (b"", None),
    (b"SSH-2.0\r\n\r\n", None),
    (b"HTTP/1.1 101 Switching\r\n\r\n", None),
    (OK + b"content-length: 3\r\n\r\nab", None),
    (OK + b"content-length: 99999999999\r\n\r\n", None),
    (CHUNKED + b"1\r\na\r\n", None),
    (CHUNKED + b"z\r\n", None),
]


@asynccontextmanager
async def async_pool():
    try:
        yield (pool := AsyncHttpPool(None))
    finally:
        await pool.close()


def send_plain(address, timeout=LIMIT):
    with closing(HttpPool(None)) as pool:
        return pool.send(address, "PUT", "/", None, {}, timeout)


def send_async(address, timeout=LIMIT):
    async def run():
        async with async_pool() as pool:
            return await pool.send(address, "PUT", "/", None, {}, timeout)

    return asyncio.run(run())


def failure(send, *arguments):
    with pytest.raises(AttemptError) as raised:
        send(*arguments)
    return raised.value


@pytest.mark.parametrize("send", [send_plain, send_async])
def test_both_pools_read_responses_alike(service, dead_address, send):
    assert failure(send, dead_address).outcome is Outcome.UNAVAILABLE
    for raw, body in RESPONSES:
        service.respond = lambda handler, raw=raw: (handler.wfile.write(raw), setattr(handler, "close_connection", 1))
        if body is None:
            assert failure(send, service.address).outcome is Outcome.UNKNOWN, raw
        else:
            assert send(f"localhost:{service.server_port}").body == body


def test_a_response_may_arrive_byte_by_byte():
    for raw, body in RESPONSES[:3]:
        http = h11.Connection(h11.CLIENT)
        http.send(prepare("a:1", "GET", "/", None, {})[0])
        steps = receive(http)
        for byte in raw:
            next(steps)
            http.receive_data(bytes([byte]))
        with pytest.raises(StopIteration) as end:
            next(steps)
        assert (end.value.value.body, http.trailing_data[0], http.their_state) == (body, b"", h11.DONE)


def test_no_argument_can_add_a_line_to_a_request():
    assert prepare("a:1", "GET", "/ä b%2F\n?c", None, {})[0].target == b"/%C3%A4%20b%2F%0A?c"
    for method, headers in [("GET /", {}), ("GET", {"a\n": "b"}), ("GET", {"a": "b\r\nc: d"})]:
        with pytest.raises(ValueError, match="must"):
            prepare("a:1", method, "/", None, headers)


@pytest.mark.parametrize("send", [send_plain, send_async])
@pytest.mark.parametrize("start", [OK + b"endless: ", OK + b"\r\n"])
def test_a_response_that_trickles_in_ends_at_the_timeout(service, send, start):
    def respond(handler):
        handler.close_connection = True
        with suppress(OSError):
            handler.wfile.write(start)
            for _ in range(100 * LIMIT):
                handler.wfile.write(b"a")
                time.sleep(0.01)

    service.respond = respond
    failure(send, service.address, 0.2)


def test_a_slow_dns_lookup_ends_at_the_timeout(monkeypatch):
    may_end = threading.Event()

    def resolve(*_, flags=0, **__):
        assert flags or may_end.wait(LIMIT)
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    assert failure(send_plain, "localhost:1", 0.05).outcome is Outcome.UNAVAILABLE
    may_end.set()


@pytest.mark.parametrize("status", [429, 503])
def test_a_relayed_error_document_promises_nothing(status):
    body = b'{"code":"not_ready","message":""}'
    assert AttemptError.from_http(status, body).outcome is Outcome.UNAVAILABLE
    assert AttemptError.from_http(status, body, {"X-ClusterKit-No-Effect": "0"}).outcome is Outcome.UNKNOWN


def with_pool(service, test):
    async def run():
        async with async_pool() as pool:
            await test(lambda path: pool.send(service.address, "PUT", path, None, {}, LIMIT))

    asyncio.run(run())


def test_a_burst_shares_few_connections_and_cancellations_lose_no_slot(service, monkeypatch):
    monkeypatch.setattr(_async_http, "GROWTH_INTERVAL", 10 * LIMIT)
    service.respond = lambda handler: handler.reply(200, handler.path.encode())

    async def test(send):
        paths = [f"/{number}" for number in range(1000)]
        assert [response.body.decode() for response in await asyncio.gather(*map(send, paths))] == paths
        assert len({request[0] for request in service.requests}) <= _async_http.SLOTS
        for task in [asyncio.create_task(send(path)) for path in paths[:100]]:
            await asyncio.sleep(0)
            task.cancel()
        assert (await send("/last")).body == b"/last"

    with_pool(service, test)


def test_a_request_waits_for_a_slot_only_while_the_server_responds(monkeypatch):
    monkeypatch.setattr(_async_http, "GROWTH_INTERVAL", 10 * LIMIT)

    async def run():
        server, deadline = _async_http._Server(), time.monotonic() + LIMIT
        while await server.acquire(0.001, deadline):
            pass
        server.responded_at = deadline
        asyncio.get_running_loop().call_later(0.05, server.release)
        assert await server.acquire(0.001, deadline)

    asyncio.run(run())


def test_long_polls_do_not_block_other_requests(service):
    everyone = threading.Barrier(4 * _async_http.SLOTS)
    service.respond = lambda handler: (everyone.wait(LIMIT), handler.reply(200, b""))
    with_pool(service, lambda send: asyncio.gather(*(send("/") for _ in range(everyone.parties))))


def test_a_connection_that_was_closed_while_the_loop_was_blocked_is_not_reused(service):
    handlers = []
    service.respond = lambda handler: (handlers.append(handler), handler.reply(200, b""))

    async def test(send):
        await send("/")
        handlers[0].connection.shutdown(socket.SHUT_RDWR)
        service.closed.get(timeout=LIMIT)
        await send("/")

    with_pool(service, test)


def test_an_attempt_that_has_just_ended_swallows_no_cancellation():
    async def run():
        task = asyncio.create_task(within(LIMIT, result := asyncio.Future()))
        await asyncio.sleep(0)
        result.set_result(None)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    asyncio.run(run())
