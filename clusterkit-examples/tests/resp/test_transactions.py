"""A transaction takes effect as a whole, and one that is refused or discarded writes nothing."""

import socket
import struct
from concurrent.futures import ThreadPoolExecutor

import redis
from conftest import HOST, Raw, encode, split


def test_transactions_get_the_replies_of_valkey(servers, node):
    ours, valkey = Raw(node), servers.valkey()
    for script in [
        "EXEC; DISCARD; MULTI; EXEC; MULTI; PING; EXEC",
        "INCR k; MULTI; INCR k; ECHO a; DECRBY {k}b 3; GET k; EXEC; INCR k",
        "MULTI; GET k; GET {k}b; EXEC; MULTI; INCR other; EXEC",
        "MULTI; INCR k; DISCARD; GET k",
        "MULTI; INCR k; GET; INCR k; EXEC; GET k",
        "MULTI; SET {k}text a; INCR {k}text; INCR k; EXEC",
    ]:
        commands = split(script)
        assert ours.pipeline(commands) == valkey.pipeline(commands), script
        assert [ours.call(*command) for command in commands] == valkey.pipeline(commands), script


def test_a_refused_command_aborts_its_transaction(node):
    raw = Raw(node)
    refused = split("LPUSH k 1; SET other 1; DEL k other; INCRBY k x; SET k 1 IFEQ 1; MULTI; WATCH k; FLUSHDB; EXEC x")
    too_large = [["SET", "k", bytes(1_000_000)]] * 5
    for middle in [*([command] for command in refused), too_large]:
        *_, refusal, _, outcome, exists = raw.pipeline(
            split("MULTI; INCR k") + middle + split("INCR k; EXEC; EXISTS k")
        )
        assert refusal.startswith(b"-") and outcome.startswith(b"-EXECABORT") and exists == b":0\r\n", refusal
    assert raw.pipeline([["MULTI"], *too_large[1:], ["EXEC"]])[-1] == b"*4\r\n" + b"+OK\r\n" * 4


def test_a_transaction_ends_with_its_connection(node):
    rest = encode("INCR", "k") + encode("EXEC")
    for ending in [None, rest[:-1], b"QUIT\r\n" + rest, b"*x\r\n" + rest, encode("SET", "k", bytes(2 << 20)) + rest]:
        raw = Raw(node)
        assert raw.pipeline(split("MULTI; INCR k")) == [b"+OK\r\n", b"+QUEUED\r\n"]
        if ending:
            raw.socket.sendall(ending)
            raw.socket.shutdown(socket.SHUT_WR)
            raw.input.read()
        raw.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        raw.input.close()
        raw.socket.close()
        assert Raw(node).call("DEL", "k") == b":0\r\n"


def test_a_refused_watch_never_leads_to_an_unguarded_commit(node):
    raw = Raw(node)
    for script in [
        "WATCH k; MULTI",
        "WATCH k other; MULTI",
        "WATCH k; EXEC; DISCARD; MULTI",
        "WATCH k; MULTI; UNWATCH",
    ]:
        replies = raw.pipeline(split(f"{script}; INCR k; EXEC"))
        assert replies[0].startswith(b"-ERR WATCH") and replies[-1].startswith(b"-EXECABORT"), script
    assert raw.pipeline(split("WATCH k; UNWATCH; MULTI; INCR k; EXEC"))[-1] == b"*1\r\n:1\r\n"


def test_transfers_are_isolated_and_a_redirected_one_writes_nothing(servers):
    servers.form(3, CLUSTERKIT_PROFILE="wan")
    transfer = split("MULTI; DECR {k}a; INCR {k}b; EXEC")
    outcomes = [Raw(port).pipeline(transfer)[-1].split()[0] for port in servers.ports[:3]]
    assert sorted(outcomes) == [b"*2", b"-MOVED", b"-MOVED"]
    client = redis.RedisCluster(HOST, servers.ports[0])

    def balance(_):
        return sum(client.pipeline(transaction=True).decr("{k}a").incr("{k}b").execute())

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(balance, range(200))) == {0}
    assert client.get("{k}b") == b"201"
