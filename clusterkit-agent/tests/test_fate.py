"""The agent and its application start, fail and stop together."""

import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from cluster import (
    AGENT,
    CLI,
    LIMIT,
    PARTITIONS,
    STATELESS,
    Node,
    eventually,
    free_port,
    is_alive,
    recorder,
    request,
    send,
)


def run(node, arguments):
    ended = subprocess.run(arguments, env=node.environment, capture_output=True, text=True, timeout=LIMIT)
    return ended.returncode, ended.stderr


def primaries(observer, node):
    return observer.admin(f"/v1/nodes/{node.id}")[1]["primaries"]


@pytest.mark.parametrize(
    ("flags", "code", "message"),
    [
        ("--key path:1 --upstream UP", 2, "'path:1' for '--key <SOURCE>': must be segment:N"),
        ("--key segment:1", 2, "--upstream"),
        ("--key segment:1 --upstream app", 2, "'app' for '--upstream <HOST:PORT>': must be HOST:PORT"),
        ("--key segment:1 --upstream UP --start-timeout 200ms", 1, "no application at --upstream 127.0.0.1:UP within"),
        ("--key segment:1 --upstream LISTEN", 1, "must differ from --listen"),
        ("--key segment:1 --upstream UP --partitions 0", 1, "is `0`, must be"),
        ("--key segment:1 -- no-such-program", 127, "cannot start `no-such-program`"),
        ("--key segment:1 -- false", 1, "the application has ended before it served"),
    ],
)
def test_a_wrong_start_names_its_cause(cluster, flags, code, message):
    node = Node(cluster, 1, [])
    flags = flags.replace("LISTEN", str(node.listen)).replace("UP", str(node.upstream))
    ended = run(node, [AGENT, "--listen", str(node.listen), "--stateless", *flags.split()])
    assert (ended[0], message.replace("UP", str(node.upstream)) in ended[1]) == (code, True), ended[1]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ([], "the agent must know where the application's state is"),
        (["--store", "data"], "--hooks is missing, must be set with --store"),
        (["--state", "--stateless"], "--stateless is set, must not be with --state"),
    ],
)
def test_an_agent_that_does_not_know_where_the_state_is_does_not_start(cluster, flags, message):
    node, cluster.flags = Node(cluster, 1, recorder("hooks")), ["--key", "segment:1", *flags]
    code, log = run(node, node.arguments())
    assert (code, message in log, cluster.records("start")) == (1, True, []), log


def test_a_partition_serves_again_only_after_its_state_was_dropped(cluster):
    first, second = cluster.start(*[recorder("hooks")] * 2)
    (key,) = first.keys()
    partition = second.api(f"/v1/locate?key={key}")[1]["partition"]
    cli = [CLI, "--connect", f"127.0.0.1:{first.port}"]
    subprocess.check_call([*cli, "config", "handover_deadline_ms=1000"])
    assert request(first.listen, f"/keys/{key}")[0] == 200
    refusal = Path(f"{cluster.record}.refuse-release")
    refusal.touch()
    subprocess.check_call([*cli, "move", str(partition), "--to", second.id])
    eventually(lambda: request(second.listen, f"/keys/{key}")[1].get("node") == second.id)
    since = time.monotonic()
    subprocess.check_call([*cli, "move", str(partition), "--to", first.id])
    eventually(lambda: cluster.records("refused release", since=since, node=first.id, token=None))
    refusal.unlink()
    eventually(lambda: request(first.listen, f"/keys/{key}")[1].get("node") == first.id)
    hooks = cluster.records("release", "acquired", since=since, node=first.id, partition=partition)
    assert [hook["event"] for hook in hooks[:2]] == ["release", "acquired"]


def test_an_agent_with_another_key_or_a_store_in_use_does_not_stay(cluster):
    first, second = cluster.start(*[recorder("hooks")] * 2)
    for node in (first, second):
        node.stop()
    cluster.flags += ["--store", str(cluster.directory / "store")]
    first.start()
    eventually(lambda: len(cluster.records("start")) == 3)
    code, log = run(second, second.arguments())
    assert (code, "store`, which another agent uses" in log) == (1, True), log
    cluster.flags = ["--key", "segment:1", "--hooks", "/hooks"]
    second.start()
    cluster.settle()

    second.stop()
    cluster.flags = ["--stateless", "--key", "header:user"]
    code, log = run(second, second.arguments())
    assert (code, "--key is header:user, must be as in its cluster: segment:1" in log) == (1, True), log


@pytest.mark.parametrize(("flags", "shown"), [([], "not set"), (["--hooks", "/other"], "/other")])
def test_an_agent_without_the_hooks_of_its_cluster_takes_no_replica(cluster, flags, shown):
    cluster.variables["CLUSTERKIT_REPLICATION_FACTOR"] = "1"
    (first,) = cluster.start(recorder("hooks"))
    wrong = Node(cluster, 2, recorder("hooks"))
    wrong.environment |= {"JOIN_ADDR": first.environment["HTTP_ADDR"], **cluster.variables}
    cluster.flags = [*STATELESS, *flags]
    code, log = run(wrong, wrong.arguments())
    assert (code, f"--hooks is {shown}, must be as in its cluster: /hooks" in log) == (1, True), log
    assert (primaries(first, first), cluster.records("copy", "delete")) == (PARTITIONS, [])
    assert len(first.admin("/v1/nodes")[1]["nodes"]) == 1
    cluster.flags = ["--key", "segment:1", "--hooks", "/hooks"]
    cluster.nodes.append(wrong)
    wrong.start()
    cluster.settle()


def test_hooks_can_be_added_but_are_removed_only_on_purpose(cluster):
    with_hooks = cluster.flags
    without = cluster.flags = STATELESS
    (node,) = cluster.start(recorder("hooks"))

    def restart(flags):
        node.stop()
        cluster.flags = flags
        node.start()
        eventually(lambda: request(node.listen, "/keys/a")[0] == 200)

    restart(with_hooks)
    assert node.admin("/v1/data/clusterkit:agent") == (200, {"keys": ["segment:1"], "hooks": "/hooks"})
    node.stop()
    cluster.flags = without
    code, log = run(node, node.arguments())
    assert (code, "`clusterkit data delete clusterkit:agent`" in log) == (1, True), log

    restart(with_hooks)
    subprocess.check_call([CLI, "--connect", f"127.0.0.1:{node.port}", "data", "delete", "clusterkit:agent"])
    restart(without)


def test_the_status_names_an_agent_that_a_change_of_flags_has_left_out(cluster):
    with_hooks, cluster.flags = cluster.flags, STATELESS
    (old,) = cluster.start(recorder("hooks"))
    cluster.flags = [*with_hooks, "--local", "/static/*"]
    (new,) = cluster.start(recorder("hooks"))

    def named():
        notices = new.admin("/v1/status")[1]["notices"]
        return [notice["nodes"] for notice in notices if "the newest agent has other" in notice["text"]]

    eventually(lambda: named() == [[old.id]] * 2)
    old.stop()
    old.start()
    cluster.settle()
    eventually(lambda: not named())


def test_a_request_to_a_paused_application_ends_with_the_ownership(cluster):
    cluster.flags += ["--health-timeout", "1s"]
    node, *_ = cluster.start(*[recorder("hooks")] * 3)
    (key,) = node.keys()
    assert request(node.listen, f"/keys/{key}")[1]["node"] == node.id
    send(node.app_pid(), "STOP")
    cluster.callback(send, node.app_pid(), "CONT")
    status, problem = request(node.listen, f"/keys/{key}")
    assert (status, problem["code"]) == (504, "outcome_unknown")


def test_many_cores_do_not_use_up_a_small_limit_of_files(cluster):
    node = Node(cluster, 1, recorder("hooks"))
    cluster.spawn(["prlimit", "--nofile=64", *node.arguments()], node.environment | {"TOKIO_WORKER_THREADS": "8"})
    assert eventually(lambda: request(node.listen, "/keys/a")[0] == 200)


def test_signals_and_the_exit_code_pass_through_and_sigterm_follows_the_handover(cluster):
    node, other = cluster.start(*[recorder("hooks")] * 2)
    node.agent.send_signal(signal.SIGHUP)
    eventually(lambda: cluster.records("SIGHUP", node=node.id))
    since, owned = time.monotonic(), primaries(other, node)
    assert node.stop() == 7
    *released, last = cluster.records("release", "SIGTERM", since=since, node=node.id)
    assert ([it["lost"] for it in released], last["event"]) == ([False] * owned, "SIGTERM")
    send(other.app_pid(), "KILL")
    assert other.agent.wait(LIMIT) == 128 + 9


def test_an_application_behind_a_shell_has_time_to_end(cluster):
    script = """
import http.server, os, signal, time
def end(*_):
    time.sleep(0.5)
    open(os.environ["RECORD"] + ".ended", "w").close()
    os._exit(0)
signal.signal(signal.SIGTERM, end)
http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), http.server.BaseHTTPRequestHandler).serve_forever()
"""
    (node,) = cluster.start(["sh", "-c", '"$@"; true', "sh", sys.executable, "-c", script])
    assert node.stop() == 0
    assert (cluster.directory / "record.ended").exists()


def test_a_new_agent_never_serves_beside_an_orphan(cluster):
    (node,) = cluster.start(["sh", "-c", '"$@"; true', "sh", *recorder("hooks")])
    pid = node.app_pid()
    node.agent.kill()
    eventually(lambda: not is_alive(pid))

    node.agent.wait(LIMIT)
    node.start()
    cluster.settle()
    orphan = node.app_pid()
    cluster.callback(send, orphan, "KILL")
    watchdog = int(Path(f"/proc/{orphan}/stat").read_text().rsplit(")")[-1].split()[2])
    send(watchdog, "KILL")
    node.agent.kill()
    node.agent.wait(LIMIT)
    node.upstream, taken = free_port(), node.upstream
    code, log = run(node, node.arguments())
    assert (code, "the application of another agent still runs" in log) == (1, True), log

    stranger = Node(cluster, 2, recorder("hooks"))
    stranger.upstream = taken
    code, log = run(stranger, stranger.arguments())
    assert (code, f"already listens at --upstream 127.0.0.1:{taken}" in log) == (1, True), log
    assert len(cluster.records("start")) == 2


@pytest.mark.parametrize("has_store", [False, True])
def test_an_application_that_restarts_between_two_checks_is_told_again(cluster, has_store):
    cluster.is_sidecar = True
    node, *_ = cluster.start(*[recorder("hooks")] * 3)
    if has_store:
        node.stop()
        cluster.flags += ["--store", str(cluster.directory / "store")]
        node.start()
        cluster.settle()
    (key,) = node.keys()
    # The agent sees no refused connection.
    send(node.agent.pid, "STOP")
    node.sidecar_app.kill()
    node.sidecar_app.wait(LIMIT)
    node.start()
    eventually(lambda: request(node.upstream, "/"))
    send(node.agent.pid, "CONT")
    pid = node.sidecar_app.pid
    status, seen = request(node.listen, f"/keys/{key}")
    assert status != 200 or seen["was_acquired"]
    eventually(lambda: cluster.records("acquired", pid=pid))
    cluster.settle()
    full_copies = {it["partition"] for it in cluster.records("copy", pid=pid, behind_since=None)}
    assert (len(full_copies) == PARTITIONS) != has_store


def test_a_new_worker_behind_the_same_socket_is_a_restart(cluster):
    cluster.is_sidecar = True
    node = Node(cluster, 1, [])
    listener = cluster.enter_context(socket.create_server(("127.0.0.1", node.upstream)))
    program = f"""
import uvicorn, clusterkit.agent, fastapi
agent, app, owned = clusterkit.agent.Agent(), fastapi.FastAPI(), []
app.add_middleware(agent.wrap)
app.get("/keys/a")(lambda: len(owned))
@agent.on_acquired
async def acquired(it): owned.append(it)
@agent.on_release
async def release(it): pass
uvicorn.run(app, fd={listener.fileno()}, log_level="warning")
"""
    cluster.spawn(node.arguments(), node.environment)
    for _ in range(2):
        worker = cluster.spawn([sys.executable, "-c", program], node.environment, pass_fds=[listener.fileno()])
        eventually(lambda: request(node.listen, "/keys/a") == (200, PARTITIONS))
        worker.kill()


def test_a_new_sidecar_first_takes_back_what_the_last_one_gave(cluster):
    cluster.is_sidecar = True
    (node,) = cluster.start(recorder("hooks"))
    eventually(lambda: len(cluster.records("acquired")) == PARTITIONS)
    node.agent.kill()
    node.agent.wait(LIMIT)
    since = time.monotonic()
    node.start()
    eventually(lambda: cluster.records("acquired", since=since))
    first = cluster.records("release", "acquired", since=since)[:PARTITIONS]
    assert {(it["event"], it["partition"]) for it in first} == {("release", it) for it in range(PARTITIONS)}


def test_a_release_that_hangs_does_not_block_its_partition_for_good(cluster):
    cluster.is_sidecar = True
    (cluster.directory / "record.hang-release").touch()
    cluster.start(recorder("hooks"))
    eventually(lambda: len(cluster.records("acquired")) == PARTITIONS)


def test_an_unhealthy_application_hands_its_primaries_over_until_it_recovers(cluster):
    cluster.flags += ["--health", "/healthy"]
    node, other = cluster.start(*[recorder("hooks")] * 2)
    eventually(lambda: len(cluster.records("release", token=None)) == 2)
    sickness, since = cluster.directory / f"record.sick-{node.id}", time.monotonic()
    sickness.touch()
    eventually(lambda: primaries(other, node) == 0)
    assert not cluster.records("release", since=since, lost=True)
    sickness.unlink()
    eventually(lambda: primaries(other, node) > 0)
