"""The replies of one node: beside a real Valkey, and to bad input."""

import random
import re
import subprocess
import time
from pathlib import Path

import pytest
from conftest import HOST, TIMEOUT, Raw, encode, eventually, split

NUMBERS = [0, 1, -1, 7, 2**63 - 1, -(2**63), 2**63, "+1", "01", "-0", " 1", "1.0", "", "x"]
# No key expires during the test, except at once.
TIMES = [10**7, 2 * 10**7, 3 * 10**7, 0, -5, 2**63 - 1, 2**63 // 1000, -(2**63), "x"]
DATES = [1, 0, -5, 10**13, 2 * 10**13, 2**63 - 1, "x"]


def draw(rng, seed):
    tag = rng.choice("abc")

    def key():
        usual = f"{{{tag}}}{rng.randrange(3)}"
        return f"{seed}:" + (usual if rng.random() < 0.9 else rng.choice(["", "{}a", "{{a}}", "}{a", "é\r\n"]))

    def value():
        return rng.choice([*NUMBERS, rng.randbytes(rng.randrange(40))])

    def several(words, least=1):
        return [word for _ in range(rng.randint(least, 3)) for word in words()]

    def option():
        flags = [["NX"], ["xx"], ["GET"], ["KEEPTTL"], ["PERSIST"]]
        relative, absolute = rng.choice(["EX", "px"]), rng.choice(["EXAT", "pxat"])
        return rng.choice([rng.choice(flags), [relative, rng.choice(TIMES)], [absolute, rng.choice(DATES)]])

    def condition():
        return [rng.choice(["NX", "xx", "GT", "LT"])]

    command = rng.choice(
        [
            [rng.choice(["GET", "get", "Ttl", "INCR", "DECR"]), key()],
            [rng.choice(["PTTL", "STRLEN", "TYPE", "GETDEL", "PERSIST"]), key()],
            [rng.choice(["SETNX", "GETSET", "APPEND"]), key(), value()],
            [rng.choice(["SETEX", "PSETEX"]), key(), rng.choice(TIMES), value()],
            ["GETEX", key(), *several(option, 0)],
            [rng.choice(["EXPIREAT", "PEXPIREAT"]), key(), rng.choice(DATES), *several(condition, 0)],
            ["SET", key(), value(), *several(option, 0)],
            [rng.choice(["DEL", "EXISTS", "MGET", "UNLINK", "TOUCH"]), *several(lambda: [key()])],
            [rng.choice(["MSET", "MSETNX"]), *several(lambda: [key(), value()])],
            [rng.choice(["INCRBY", "DECRBY"]), key(), rng.choice(NUMBERS)],
            [rng.choice(["EXPIRE", "PEXPIRE"]), key(), rng.choice(TIMES)],
        ]
    )
    return command[:-1] if rng.random() < 0.05 else command


@pytest.mark.parametrize("protocol", [2, 3])
def test_seeded_commands_get_the_replies_of_valkey(servers, node, protocol):
    ours, valkey = Raw(node), servers.valkey()
    assert ours.call("HELLO", protocol)[:1] == valkey.call("HELLO", protocol)[:1]
    for seed in range(20):
        rng, begun = random.Random(f"{protocol}-{seed}"), time.monotonic()
        for _ in range(50):
            commands = [draw(rng, seed) for _ in range(rng.choice([1, 1, 8, 50]))]
            replies = zip(commands, ours.pipeline(commands), valkey.pipeline(commands), strict=True)
            for command, found, expected in replies:
                if command[0] in ("Ttl", "PTTL") and re.match(rb":\d", expected):
                    # The servers have run the commands at different times, and round to seconds.
                    seconds = abs(int(found[1:]) - int(expected[1:])) / (1000 if command[0] == "PTTL" else 1)
                    assert seconds <= 1 + 2 * (time.monotonic() - begun), (seed, command)
                elif expected.startswith(b"-ERR invalid expire time"):
                    # Commands share operations, so an overflow in `apply` can name a related command.
                    assert found.startswith(b"-ERR invalid expire time"), (seed, command)
                else:
                    assert found == expected, (seed, command)


def test_an_expired_key_is_missing_for_every_command(node):
    raw = Raw(node)
    raw.pipeline([["SET", "{k}kept", 5, "PX", 50], ["SET", "{k}kept", 6], ["SET", "k", 5, "PX", 50]])
    eventually(lambda: raw.call("GET", "k") == b"$-1\r\n")
    commands = [["EXISTS", "k", "{k}kept"], ["TTL", "k"], ["SET", "k", 1, "XX"], ["INCR", "k"], ["TTL", "k"]]
    assert b"".join(raw.pipeline(commands)).split() == [b":1", b":-2", b"$-1", b":1", b":-1"]


def test_an_unknown_command_is_named_and_the_connection_stays(node):
    replies = Raw(node).pipeline([["LPUSH", "k", 1], ["a\r\n+OK"], ["SET", "k", 1, "IFEQ", 2], ["PING"]])
    assert replies[:2] == [b"-ERR unknown command 'LPUSH'\r\n", b"-ERR unknown command 'a\\r\\n+OK'\r\n"]
    assert b"'IFEQ'" in replies[2] and replies[3] == b"+PONG\r\n"


def peak_bytes(servers):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{servers.processes[0].pid}/status").read_text())[1]) << 10


def test_bad_input_gets_an_error_after_the_earlier_replies_in_bounded_memory(servers, node):
    before, huge = peak_bytes(servers), 200 << 20
    malformed = [b"POST / HTTP/1.1\r\n", b"*x\r\n", b"*0\r\n", b"*1\r\n:1\r\n", b"*1\r\n$1\r\nab\r\n", b"*1\r\n" * 9999]
    malformed += [b"Host: a\r\n", b'SET k "a\r\n', b"SET k 'a'b\r\n", b"a" * (2 << 20)]
    oversized = [b"*1\r\n$99999999999\r\n", b"*9999999\r\n" + b"$0\r\n\r\n" * 10**6, encode("SET", "k", bytes(huge))]
    for count, request in enumerate(malformed + oversized, 1):
        raw = Raw(node)
        raw.socket.sendall(encode("INCR", "k") + request + encode("INCR", "k"))
        assert raw.reply() == b":%d\r\n" % count
        assert raw.reply().startswith(b"-ERR Protocol error: ") and raw.reply() == b""
    raw = Raw(node)
    raw.call("SET", "k", bytes(huge // 400))
    assert len(raw.call("MGET", *["k"] * 400)) > huge
    assert peak_bytes(servers) - before < huge / 2


def test_a_client_may_send_more_than_the_sockets_hold_before_it_reads(node):
    values = [b"%050000d" % number for number in range(500)]
    replies = Raw(node).pipeline([command for value in values for command in (["SET", "k", value], ["GET", "k"])])
    assert [reply.split()[1] for reply in replies[1::2]] == values


def test_a_request_may_arrive_byte_by_byte(node):
    raw, other = Raw(node), Raw(node)
    for byte in encode("INCRBY", "k", 12):
        assert other.call("EXISTS", "k") == b":0\r\n"
        raw.socket.sendall(bytes([byte]))
    assert raw.reply() == b":12\r\n"


def test_inline_requests_and_quit_get_the_replies_of_valkey(servers, node):
    quoted = [rb'ECHO "a b\n\x41\xg\""', rb"ECHO 'a\'\n'", b'ECHO ""', b'ECHO a"b c"']
    lines = [b"PING", b"", b" SET\tk  1 \nGET k", *quoted, b"SELECT 0", b"SELECT 1", b"QUIT", b"INCR k", b""]
    ours, valkey = Raw(node), servers.valkey()
    for raw in (ours, valkey):
        raw.socket.sendall(b"\r\n".join(lines))
    assert ours.input.read() == valkey.input.read()
    assert Raw(node).call("GET", "k") == b"$1\r\n1\r\n"


def test_the_cli_loads_a_pipe(node):
    requests = b"".join(encode("SET", number, 1) for number in range(1000))
    output = subprocess.check_output(f"valkey-cli -h {HOST} -p {node} --pipe".split(), input=requests, timeout=TIMEOUT)
    assert b"errors: 0, replies: 1000" in output and Raw(node).call("DBSIZE") == b":1000\r\n"


def test_patterns_match_the_keys_that_they_match_on_valkey(servers, node):
    rng, ours, valkey = random.Random(1), Raw(node), servers.valkey()
    writes = [["SET", "".join(rng.choices("aabc*]-\\", k=rng.randint(1, 4))), 1] for _ in range(100)]
    assert ours.pipeline(writes) == valkey.pipeline(writes)
    for _ in range(300):
        pattern = "".join(rng.choices([*"ab***?[]^-\\", "[c-a]", "[^a]"], k=rng.randint(1, 5)))
        assert sorted(ours.call("KEYS", pattern).split()) == sorted(valkey.call("KEYS", pattern).split()), pattern


def test_commands_for_all_keys_keep_their_place_in_a_pipeline(servers, node):
    commands = split("SET a 1 EX 99; KEYS *; SET b 1; DBSIZE; FLUSHDB; INCR a; TTL a; SCAN 0; FLUSHALL ASYNC; GET a")
    commands += split("SCAN x; SCAN 0 COUNT 0; SCAN 0 MATCH; FLUSHDB x")
    assert Raw(node).pipeline(commands) == servers.valkey().pipeline(commands)


def test_append_does_not_grow_a_value_without_bounds(node):
    first, second, length = Raw(node).pipeline([["APPEND", "k", bytes(600_000)]] * 2 + [["STRLEN", "k"]])
    assert first == length == b":600000\r\n" and b"at most 1048576" in second
