"""Blocks, models and retries in this process. Each case runs against `FakeAgent` and against a real agent."""

import asyncio
import gzip
import re
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated

import flask
import httpx
import pydantic
import pytest
import uvicorn
from asgiref.wsgi import WsgiToAsgi
from cluster import LIMIT, Cluster, Node, eventually
from clusterkit.agent import Agent, Object, PartialWriteError, _request, _transaction
from clusterkit.agent.testing import FakeAgent
from fastapi import Body, Depends, FastAPI
from fastapi.responses import JSONResponse, Response, StreamingResponse
from fastapi.testclient import TestClient
from starlette.datastructures import Headers

from clusterkit import RefusedError, UnservedError


@pytest.fixture(scope="module")
def sidecar(tmp_path_factory):
    """An agent whose hooks go to the `Agent` in `served.agent`."""
    with Cluster(tmp_path_factory.mktemp("sidecar")) as cluster, pytest.MonkeyPatch.context() as patch:
        cluster.is_sidecar, node = True, Node(cluster, 1, [])
        node.environment["CLUSTERKIT_AGENT_STATE"] = "true"
        for name in ("API", "TOKEN", "STATE"):
            patch.setenv(f"CLUSTERKIT_AGENT_{name}", node.environment[f"CLUSTERKIT_AGENT_{name}"])
        served = SimpleNamespace(agent=Agent())

        async def app(scope, receive, send):
            await served.agent.wrap(None)(scope, receive, send)

        server = uvicorn.Server(uvicorn.Config(app, port=node.upstream, lifespan="off", log_level="warning"))
        threading.Thread(target=server.run, daemon=True).start()
        cluster.callback(setattr, server, "should_exit", True)
        cluster.spawn(node.arguments(), node.environment)
        eventually(lambda: node.api("/v1/state/a")[0] == 404)
        yield served


@pytest.fixture(params=["fake", "real"])
def agent(request):
    """`agent.until(condition)` lets time pass."""
    if request.param == "real":
        served = request.getfixturevalue("sidecar")
        agent = served.agent = Agent()
        agent.until = eventually
        yield agent
        for listed in agent.objects():
            with agent.object(listed.key, listed.name) as found:
                found.delete()
        return
    with FakeAgent(agent := Agent()) as fake:

        def until(condition):
            for _ in range(LIMIT):
                with suppress(ZeroDivisionError):
                    fake.advance(1)
            assert condition()

        agent.until = until
        yield agent


def read(agent, key):
    with agent.object(key, readonly=True) as found:
        return found.state if found.exists else None


def write(agent, key, state):
    with agent.object(key) as found:
        found.state = state


@pytest.fixture(params=["fastapi", "flask"])
def serve(request, agent):
    """Serves `handler(body) -> (document, status)`, and returns a function that repeats one request."""

    def serve(handler):
        if request.param == "flask":
            app = flask.Flask("app")
            app.post("/")(lambda: handler(flask.request.json))
            client = httpx.Client(transport=httpx.WSGITransport(agent.wrap_wsgi(app)), base_url="http://app")
        else:
            app = FastAPI()
            app.add_middleware(agent.wrap)

            @app.post("/")
            def post(body: Annotated[dict, Body()]):
                return JSONResponse(*handler(body))

            client = TestClient(app, raise_server_exceptions=False)
        fixed = {"idempotency-key": uuid.uuid4().hex, "x-clusterkit-key": "a"}

        def send(body=None, **headers):
            response = client.post("/", json=body or {}, headers=fixed | headers)
            return response.status_code, response.json()

        return send

    return serve


def test_a_retry_gets_the_first_response_and_another_body_is_refused(agent, serve):
    def order(body):
        write(agent, number := uuid.uuid4().hex, len(body["note"]))
        return {"number": number}, 201

    send, body = serve(order), {"note": "x" * 1_500_000}
    with ThreadPoolExecutor() as pool:
        responses = list(pool.map(send, [body] * 4))
    assert send({"note": "y"})[0] == 422
    (stored,) = agent.objects()
    assert (responses, read(agent, stored.key)) == ([(201, {"number": stored.key})] * 4, 1_500_000)
    assert (send(body, authorization="another user")[0], list(agent.objects())) == (409, [stored])


def test_a_block_after_a_kept_response_is_no_replay(agent, serve):
    send = serve(lambda _: (write(agent, "a", 1) or {}, 200))
    assert send() == send()
    write(agent, "a", 2)
    assert read(agent, "a") == 2


def test_only_the_same_body_completes_a_request_and_tracing_does_not_matter(agent, serve):
    def pay(body):
        write(agent, "a", body["amount"])
        if not attempts.pop():
            return {}, 503
        write(agent, "b", body["amount"])
        return body, 200

    send, attempts = serve(pay), [True, True, False]
    assert [send({"amount": amount})[0] for amount in (5, 9, 5)] == [503, 422, 200]
    assert (send({"amount": 5}, traceparent="new"), read(agent, "b")) == ((200, {"amount": 5}), 5)


@pytest.mark.parametrize("status", [201, 500], ids=["kept", "replayed"])
@pytest.mark.parametrize("header", ["cookie", "x-tenant"])
def test_a_key_is_not_replayed_for_other_headers(agent, serve, status, header):
    send = serve(lambda _: (write(agent, "a", 1) or {}, status))
    assert send(**{header: "ann"}) == (status, {})
    for headers in ({header: "bob"}, {}):
        refused, problem = send(**headers)
        assert (refused, f"in the header {header}," in problem["message"]) == (409, True)
    assert send(**{header: "ann"}) == (status, {})


@pytest.mark.parametrize("status", [201, 500], ids=["kept", "replayed"])
def test_the_callers_of_the_manual_do_not_share_a_key(agent, serve, request, status):
    _, asgi, wsgi, *_ = examples()
    exec(wsgi if request.node.callspec.params["serve"] == "flask" else asgi, {"agent": agent, "Headers": Headers})

    def draw(_):
        with agent.object("a") as found:
            found.state["ticket"] = found.state.get("ticket", 0) + 1
        return found.state, status

    send, callers = serve(draw), [{"x-account-id": "ann"}, {"x-account-id": "bob"}, {}]
    assert [send(**caller)[1]["ticket"] for caller in callers * 2] == [1, 2, 3] * 2


def test_a_coroutine_can_name_the_caller_and_no_name_keeps_the_released_id():
    agent, app, names = Agent(), FastAPI(), [object(), "ann", None]

    @agent.identify_caller
    async def caller(_):
        return names.pop()

    @app.post("/")
    async def post():
        async with agent.object("a") as found:
            return found.is_replay

    with FakeAgent(agent):
        # Releases 0.1.4 and 0.1.5 derive this id from the request below.
        with agent.object("a", request_id="00beb23bc4a665ac94f872d2f63f26cf"):
            pass
        client = TestClient(agent.wrap(app), headers={"idempotency-key": "x"})
        assert [client.post("/").json() for _ in range(2)] == [True, False]
        with pytest.raises(TypeError, match="must return a str"):
            client.post("/")


def test_a_response_waits_for_its_dependency_through_middlewares_and_a_second_wrapper(agent):
    app = FastAPI()
    app.middleware("http")(lambda request, following: following(request))
    app.add_middleware(agent.wrap)

    async def opened():
        async with agent.object("a") as found:
            yield found

    @app.post("/{size}")
    async def fill(found: Annotated[Object, Depends(opened)], size: int):
        found.state = "x" * size

    headers = {"idempotency-key": "x", "x-clusterkit-key": "a"}
    assert TestClient(agent.wrap(app)).post("/1", headers=headers).status_code == 200
    assert TestClient(app, raise_server_exceptions=False).post(f"/{2**20}").status_code == 500


def test_a_wrapped_wsgi_application_works_within_a_wrapped_asgi_one(agent):
    app = flask.Flask("app")

    @app.post("/")
    def order():
        write(agent, "a", number := uuid.uuid4().hex)
        return number

    client = TestClient(agent.wrap(WsgiToAsgi(agent.wrap_wsgi(app))))
    headers = {"idempotency-key": uuid.uuid4().hex, "x-clusterkit-key": "a"}
    assert [client.post("/", headers=headers).text for _ in range(2)] == [read(agent, "a")] * 2


@pytest.mark.parametrize(
    ("result", "value", "expected"),
    [
        ("value", lambda: 1, 200),
        ("state", time.time_ns, 200),
        ("value", time.time_ns, 409),
        ("expired", lambda: 1, 409),
    ],
)
def test_a_replay_describes_what_is_stored_or_fails_clearly(agent, serve, result, value, expected):
    # No response with status 500 is kept, as if a crash had lost it.
    statuses, commits = [200, 500], []

    def hold(_):
        with suppress(TimeoutError), agent.object("a") as found:
            if result == "expired" and commits:
                raise TimeoutError
            found.state = {"ticket": value(), "seat": 1}
            found.on_commit(lambda: commits.append(1))
        return found.state if result == "state" else [found.state.get("ticket")], statuses.pop()

    send = serve(hold)
    (_, first), stored, (status, second) = send(), read(agent, "a"), send()
    assert (status, read(agent, "a"), commits) == (expected, stored, [1])
    assert second == first if status == 200 else second["code"] == "already_applied"


@pytest.fixture(params=["fastapi", "flask"])
def replay(request, agent):
    """Stores `first`, loses the response, and returns the response of a replay that computes `second`."""

    def replay(first, second, body, headers=None):
        attempts, name = [(second, 200), (first, 500)], uuid.uuid4().hex

        def hold():
            state, status = attempts.pop()
            write(agent, name, state)
            return body if status == 200 else b"", status, headers

        if request.param == "flask":
            app = flask.Flask("app")
            app.post("/")(lambda: flask.Response(*hold()))
            client = httpx.Client(transport=httpx.WSGITransport(agent.wrap_wsgi(app)), base_url="http://app")
        else:
            app = FastAPI()
            app.post("/")(lambda: (Response if isinstance(body, str | bytes) else StreamingResponse)(*hold()))
            client = TestClient(agent.wrap(app))
        key = {"idempotency-key": uuid.uuid4().hex, "x-clusterkit-key": "a"}
        *_, response = (client.post("/", headers=key) for _ in range(2))
        assert read(agent, name) == first
        return response

    return replay


@pytest.mark.parametrize(
    ("first", "second", "harmless", "quoting"),
    [
        ({"until": 1799129000.25}, {"until": 1799129003.75}, "true", '{"until": 1799129003}'),
        ({"at": "2027-01-05T06:02:48"}, {"at": "2027-01-05T06:03:12"}, '{"seat": 12}', "until 06:03:12"),
        ({"a1b2": "book"}, {"c3d4": "book"}, '{"item": "book"}', "Your order is order_C3D4."),
        (["0123456789abcdef"], ["fedcba9876543210"], "0123456789abcdef", "Tfedcba98"),
        ({"seat": 1, "free": [2]}, {"seat": 2, "free": [1]}, '{"seat": "held"}', '{"seat": 2}'),
        (["old", "ann", "x1"], ["ann", "x2"], "ann", '"ann\\nx2"'),
        ({"name": "\u00e4"}, {"name": "\u00f6"}, "\u00e4", "\u00f6"),
        ({"step": 5}, {"step": -5}, "null", "[-5]"),
        ({"roll": 3}, {"roll": 4}, "true", "4"),
        ({"held": ["a"]}, {"held": []}, "true", '{"value": []}'),
        ({"held": ["a", "b"]}, {"held": ["a"]}, '{"errors": [], "first": "a"}', '{"value": ["a"]}'),
        ({"held": {"a": 1, "b": 2}}, {"held": {"a": 1}}, "1", '[{"a": 1}]'),
        ({"note": "x"}, {"note": ""}, "true", '{"value": ""}'),
        ({"sign": "+"}, {"sign": "-"}, "well-formed", '{"value": "-"}'),
        ({"prize": "\U0001f34e"}, {"prize": "\U0001f34c"}, "\U0001f34e", "You win \U0001f34c!"),
    ],
)
def test_a_replay_is_refused_only_if_its_response_quotes_a_difference(replay, first, second, harmless, quoting):
    response = replay(first, second, harmless)
    assert (response.status_code, response.text) == (200, harmless)
    assert replay(first, second, quoting).json()["code"] == "already_applied"


def test_the_headers_the_compressed_body_and_the_stream_of_a_replay_are_checked(replay):
    def outcome(body, **headers):
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        response = replay({"id": "first"}, {"id": "second"}, body, headers)
        return response.text if response.status_code == 200 else response.status_code

    assert [outcome("ok", location=f"/orders%2F{id}") for id in ("all", "second")] == ["ok", 409]
    bodies = [gzip.compress(body) for body in (b"ok", b"second", b'{"id":"second"}', bytes(2 << 20))]
    assert [outcome(body, content_encoding="gzip") for body in bodies] == ["ok", 409, '{"id":"first"}', 409]
    assert [outcome(b"\xff"), outcome("ok", content_encoding="br")] == [409, 409]
    assert [outcome(iter(chunks)) for chunks in (["o", "k"], ["sec", "ond"], ["x " * 2**19] * 3)] == ["ok", 409, 409]
    assert outcome(iter(["ok"]), content_type="text/event-stream") == 409


def test_a_slow_stream_of_a_replay_is_not_held_back_for_ever(replay, monkeypatch):
    monkeypatch.setattr(_request, "STREAM_TIMEOUT", 0.01)
    assert replay([1], [2], (time.sleep(0.02) or "ok" for _ in range(3))).status_code == 409


@pytest.mark.parametrize(("quotes", "reads_first", "expected"), [(0, 0, [200, 200]), (1, 0, [200, 409]), (0, 1, [409])])
def test_an_id_of_the_application_fails_only_a_wrong_response(agent, serve, quotes, reads_first, expected):
    event = uuid.uuid4().hex

    def webhook(_):
        if reads_first:
            with agent.object("a", request_id=event):
                pass
        with agent.object("a", request_id=event) as found:
            found.state["at"] = time.time_ns()
        return [found.state["at"] if quotes else "ok"], 200

    send = serve(webhook)
    assert [send()[0] for _ in expected] == expected


def test_an_outer_block_that_fails_names_the_inner_one_that_is_stored(agent):
    with pytest.raises(PartialWriteError, match="'b' is stored"), agent.object("a") as outer:
        outer.state = "x" * 2**20
        write(agent, "b", 1)
    with pytest.raises(RefusedError), agent.object("a") as outer, agent.object("b"):
        outer.state = "x" * 2**20
    with pytest.raises(RuntimeError, match="already"), agent.object("a"):
        write(agent, "a", 1)
    assert (read(agent, "a"), read(agent, "b")) == (None, 1)


@pytest.mark.parametrize("has_one_loop", [True, False])
def test_a_deadlock_fails_the_block_against_the_order_before_it_stores(agent, monkeypatch, has_one_loop):
    monkeypatch.setattr(_transaction, "DEADLOCK_TIMEOUT", 0.2)
    both = threading.Barrier(2)

    async def pay(payer, payee):
        async with agent.object(payer) as outer:
            await asyncio.to_thread(both.wait, LIMIT)
            async with agent.object(payee) as inner:
                outer.state[payer], inner.state[payer] = -1, 1

    async def run():
        second = pay("b", "a") if has_one_loop else asyncio.to_thread(asyncio.run, pay("b", "a"))
        return await asyncio.gather(pay("a", "b"), second, return_exceptions=True)

    assert [type(result) for result in asyncio.run(run())] == [type(None), UnservedError]
    assert (read(agent, "a"), read(agent, "b")) == ({"a": -1}, {"a": 1})


@pytest.mark.parametrize("has_threads", [True, False])
def test_a_block_against_the_order_waits_for_a_holder_that_is_merely_slow(agent, monkeypatch, has_threads):
    monkeypatch.setattr(_transaction, "DEADLOCK_TIMEOUT", 0.5)

    def pay_blocking():
        with agent.object("b"):
            write(agent, "a", "paid")

    async def pay():
        async with agent.object("b"), agent.object("a") as inner:
            inner.state = "paid"

    async def run():
        async with agent.object("a"):
            paying = Context().run(asyncio.ensure_future, pay())
            await asyncio.wait([paying], timeout=1.2)
        await paying

    if has_threads:
        with ThreadPoolExecutor() as pool, agent.object("a"):
            wait([paying := pool.submit(pay_blocking)], 1.2)
        paying.result()
    else:
        asyncio.run(run())
    assert read(agent, "a") == "paid"


def test_a_cancelled_block_does_not_fail_the_next(agent):
    async def add(name, is_cancelled=False):
        async with agent.object("a") as found:
            found.state[name] = found.state.get(name, 0) + 1
            if is_cancelled:
                asyncio.get_running_loop().call_later(0.0005, asyncio.current_task().cancel)

    async def run():
        for _ in range(50):
            await asyncio.wait([asyncio.ensure_future(add("cancelled", True))])
            await add("kept")

    asyncio.run(run())
    assert read(agent, "a")["kept"] == 50


def test_a_def_dependency_works_with_more_clients_than_threads(agent):
    app = FastAPI()
    app.add_middleware(agent.wrap)

    def opened():
        with agent.object("a") as found:
            yield found

    @app.post("/")
    def add(found: Annotated[Object, Depends(opened)]):
        found.state["n"] = found.state.get("n", 0) + 1
        return found.state["n"]

    async def run():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
            return await asyncio.gather(*(client.post("http://app/") for _ in range(100)))

    assert sorted(response.json() for response in asyncio.run(run())) == list(range(1, 101))


@dataclass
class Item:
    price: Decimal
    added: datetime


@dataclass
class PlainCart:
    items: list[Item] = field(default_factory=list)
    total: int = 0


class PydanticCart(pydantic.BaseModel):
    items: list[Item] = []
    total: int = 0


@pytest.mark.parametrize("model", [PlainCart, PydanticCart])
def test_a_model_keeps_its_types_and_the_fields_of_a_newer_build(agent, model):
    with agent.object("a", model=model) as cart:
        assert cart.state == model()
    assert read(agent, "a") is None
    write(agent, "a", {"coupon": "new"})
    with agent.object("a", model=model) as cart:
        cart.state.items.append(item := Item(Decimal("0.10"), datetime.now()))
    for wrong in ("many", "7"):
        with pytest.raises((TypeError, ValueError)), agent.object("a", model=model) as cart:
            cart.state.total = wrong
    with agent.object("a", readonly=True) as cart:
        assert (cart.state["coupon"], cart.state_as(model)) == ("new", model(items=[item]))
    with agent.object("b", model=Item) as required:
        required.state = item
    assert read(agent, "b")["price"] == "0.10"


def test_a_random_default_is_stored(agent):
    @dataclass
    class Session:
        id: uuid.UUID = field(default_factory=uuid.uuid4)

    with agent.object("a", model=Session) as session:
        shown = session.state.id
    assert read(agent, "a") == {"id": str(shown)}


def test_a_readonly_block_does_not_wait_and_a_callback_sees_the_commit(agent):
    seen, letters = [], "\u044f" * 400_000
    with agent.object("a") as found:
        found.state = letters
        found.on_commit(lambda: 1 / 0)
        found.on_commit(lambda: seen.append(read(agent, "a")))
        seen.append(read(agent, "a"))
    with pytest.raises(RuntimeError, match="readonly"), agent.object("a", readonly=True) as found:
        found.on_commit(seen.clear)
        found.state = 2
    assert seen == [None, letters]


def test_an_alarm_is_repeated_until_it_succeeds_and_can_set_the_next(agent):
    @agent.on_alarm
    def ring(found):
        if not found.state:
            found.set_alarm(0.1 / found.failures)
        found.state.append(found.failures)

    for key, delay in ("a", 0), ("distant", 3600):
        with agent.object(key) as found:
            found.state = []
            found.set_alarm(delay)
    agent.until(lambda: read(agent, "a") == [1, 0])
    assert [listed.key for listed in agent.objects() if listed.alarm] == ["distant"]


def test_ensure_alarm_continues_a_chain_within_the_hook(agent):
    @agent.on_alarm
    def ring(found):
        found.state += 1
        found.ensure_alarm(3600)
        if found.state < 3:
            found.ensure_alarm(0)
        found.ensure_alarm(7200)

    with agent.object("a") as found:
        found.state = 0
        found.ensure_alarm(0)
    agent.until(lambda: read(agent, "a") == 3)
    assert [round((listed.alarm - time.time()) / 3600) for listed in agent.objects()] == [1]


def test_ensure_alarm_keeps_only_an_earlier_alarm_that_is_pending(agent):
    def hours_after(*calls):
        with agent.object("a") as found:
            for name, *arguments in calls:
                getattr(found, f"{name}_alarm")(*arguments)
        with agent.object("a") as found:
            return found.alarm and round((found.alarm - time.time()) / 3600)

    def at(hours):
        return datetime.now() + timedelta(hours=hours)

    assert [hours_after(("ensure", when)) for when in (at(5), 6 * 3600, timedelta(hours=4), at(5), at(3))] == [
        5,
        5,
        4,
        4,
        3,
    ]
    assert hours_after(("cancel",), ("ensure", at(9))) == 9
    assert hours_after(("set", 3600), ("ensure", at(2))) == 1
    assert hours_after(("set", at(8)), ("ensure", at(7))) == 7
    assert hours_after(("ensure", 3600), ("set", at(6))) == 6
    assert hours_after(("ensure", 3600), ("cancel",)) is None


def test_ensure_alarm_follows_the_clock_of_the_fake_to_the_end_of_the_block():
    with FakeAgent(agent := Agent()) as fake:
        fake.advance(3600)
        with agent.object("a") as found:
            found.set_alarm(10)
        pending = fake.now + 10
        with agent.object("a") as found:
            found.ensure_alarm(5)
            fake.advance(8)
        assert [listed.alarm for listed in agent.objects()] == [pytest.approx(pending, abs=0.01)]


def examples():
    page = Path(__file__).parents[2] / "docs/guides/agent/objects-python.md"
    return re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)


def manual(agent):
    """Runs the outbox of the manual with `agent`, and returns its names and the manual's test."""
    *_, outbox, test = examples()
    exec(outbox.replace("agent = Agent()", ""), names := {"agent": agent, "__name__": __name__})
    return names, test


def test_the_transfers_of_the_manual_arrive_once(agent):
    names, _ = manual(agent)
    deliver, attempts = names["deliver"], []

    async def unreliable(*arguments):
        attempts.append(1)
        assert len(attempts) > 1
        await asyncio.gather(deliver(*arguments), deliver(*arguments))

    async def run():
        await asyncio.gather(*(names["transfer"](*order) for order in [("a", "b", 3), ("b", "a", 1)] * 5))

    names["deliver"] = unreliable
    asyncio.run(run())
    agent.until(lambda: read(agent, "a")["outbox"] == read(agent, "b")["outbox"] == [])
    assert [read(agent, key)["balance"] for key in "ab"] == [-10, 10]


def test_the_fake_of_the_manual_works():
    names, test = manual(Agent())
    exec(test, names)
    assert names["bob"].state.received == {"ann": 1}
