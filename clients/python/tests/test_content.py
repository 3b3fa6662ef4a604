"""Both clients take the bodies and headers of `http.client` and httpx, and send the whole body in every attempt."""

import array
import asyncio
import io
import itertools

import pytest
from fakes import CASES, LIMIT

from clusterkit import UnservedError
from clusterkit._async_http import AsyncHttpPool
from clusterkit.aio import AsyncClient

BODIES = {
    "text": lambda: "abcd",
    "bytearray": lambda: bytearray(b"abcd"),
    "memoryview": lambda: memoryview(b"abcd"),
    "array": lambda: array.array("H", b"abcd"),
    "file": lambda: io.BytesIO(b"abcd"),
    "text file": lambda: io.StringIO("abcd"),
    "list": lambda: [b"ab", b"", bytearray(b"cd")],
    "iterator": lambda: iter([b"ab", b"cd"]),
}


def put(client, **options):
    return client.request(CASES["key"], "PUT", "/", service="kv", **options)


def put_async(client, **options):
    async def run():
        async with AsyncClient(client) as async_client:
            return await put(async_client, **options)

    return asyncio.run(run())


both_clients = pytest.mark.parametrize("send", [put, put_async])


async def stream(chunks, then_hangs=False):
    for chunk in chunks:
        yield chunk
    if then_hangs:
        await asyncio.Future()


def bodies(service):
    return [body for *_, body in service.requests]


def refuse_then_redirect(service):
    replies = [(503, [("x-clusterkit-no-effect", "1")]), (307, [("x-clusterkit-owner", service.address)]), (200, [])]

    def respond(handler):
        status, headers = replies.pop(0)
        handler.reply(status, b"", headers=headers)

    service.respond = respond


@both_clients
@pytest.mark.parametrize("form", BODIES)
def test_a_retry_and_a_redirect_send_the_whole_body(client, service, send, form):
    refuse_then_redirect(service)
    send(client, body=BODIES[form]())
    assert bodies(service) == [b"abcd"] * 3


def test_a_retry_and_a_redirect_send_the_whole_asynchronous_stream(client, service):
    refuse_then_redirect(service)
    put_async(client, body=stream([b"ab", b"cd"]))
    assert bodies(service) == [b"abcd"] * 3


@pytest.mark.parametrize(("send", "encoding"), [(put, "latin-1"), (put_async, "utf-8")])
def test_text_keeps_its_released_encoding(client, service, send, encoding):
    send(client, body="ä")
    assert bodies(service) == ["ä".encode(encoding)]


def test_the_pool_of_the_local_api_takes_text(service):
    async def run():
        pool = AsyncHttpPool(None)
        await pool.send(service.address, "PUT", "/", "ä", {}, LIMIT)
        await pool.close()

    asyncio.run(run())
    assert bodies(service) == ["ä".encode()]


@both_clients
def test_headers_may_be_bytes_and_numbers(client, service, send):
    send(client, headers={"Raw": b"\xff", b"X-ClusterKit-Epoch": 99})
    ((_, _, headers, _),) = service.requests
    assert (headers["raw"], headers.get_all("x-clusterkit-epoch")) == ("\xff", ["99"])


@both_clients
@pytest.mark.parametrize("body", [7, {"a": 1}, ["a"], [1]], ids=repr)
def test_a_document_that_was_not_serialised_is_not_sent(client, service, send, body):
    with pytest.raises(TypeError):
        send(client, body=body)
    assert not service.requests


@pytest.mark.parametrize(
    ("send", "body"),
    [
        (put, itertools.repeat(b"a")),
        (put_async, itertools.repeat(b"a")),
        (put_async, stream(itertools.repeat(b"a"))),
        (put_async, stream([b"a"], then_hangs=True)),
    ],
)
def test_an_endless_stream_fails_at_the_deadline_and_is_not_sent(client, service, send, body):
    with pytest.raises(UnservedError, match="body"):
        send(client, body=body, deadline=0.05)
    assert not service.requests
