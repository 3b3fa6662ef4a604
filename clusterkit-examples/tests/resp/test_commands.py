"""The replies of one node: beside a real Valkey, and to bad input."""

import random
import re
import time
from pathlib import Path

import pytest
from conftest import Raw, encode, eventually

NUMBERS = [0, 1, -1, 7, 2**63 - 1, -(2**63), 2**63, "+1", "01", "-0", " 1", "1.0", "", "x"]
# No key expires during the test, except at once.
TIMES = [10**7, 2 * 10**7, 3 * 10**7, 0, -5, 2**63 - 1, 2**63 // 1000, -(2**63), "x"]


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
        return rng.choice([["NX"], ["xx"], ["EX", rng.choice(TIMES)], ["px", rng.choice(TIMES)]])

    command = rng.choice(
        [
            [rng.choice(["GET", "get", "Ttl", "INCR"]), key()],
            ["SET", key(), value(), *several(option, 0)],
            [rng.choice(["DEL", "EXISTS", "MGET"]), *several(lambda: [key()])],
            ["MSET", *several(lambda: [key(), value()])],
            ["INCRBY", key(), rng.choice(NUMBERS)],
            ["EXPIRE", key(), rng.choice(TIMES)],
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
                if command[0] == "Ttl" and re.match(rb":\d", expected):
                    # The servers have run the commands at different times, and round to seconds.
                    assert abs(int(found[1:]) - int(expected[1:])) <= 2 * (time.monotonic() - begun), (seed, command)
                else:
                    assert found == expected, (seed, command)


def test_an_expired_key_is_missing_for_every_command(node):
    raw = Raw(node)
    raw.pipeline([["SET", "{k}kept", 5, "PX", 50], ["SET", "{k}kept", 6], ["SET", "k", 5, "PX", 50]])
    eventually(lambda: raw.call("GET", "k") == b"$-1\r\n")
    commands = [["EXISTS", "k", "{k}kept"], ["TTL", "k"], ["SET", "k", 1, "XX"], ["INCR", "k"], ["TTL", "k"]]
    assert b"".join(raw.pipeline(commands)).split() == [b":1", b":-2", b"$-1", b":1", b":-1"]


def test_an_unknown_command_is_named_and_the_connection_stays(node):
    replies = Raw(node).pipeline([["LPUSH", "k", 1], ["a\r\n+OK"], ["SET", "k", 1, "KEEPTTL"], ["PING"]])
    assert replies[:2] == [b"-ERR unknown command 'LPUSH'\r\n", b"-ERR unknown command 'a\\r\\n+OK'\r\n"]
    assert b"'KEEPTTL'" in replies[2] and replies[3] == b"+PONG\r\n"


def peak_bytes(servers):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{servers.processes[0].pid}/status").read_text())[1]) << 10


def test_bad_input_gets_an_error_after_the_earlier_replies_in_bounded_memory(servers, node):
    before, huge = peak_bytes(servers), 200 << 20
    malformed = [b"POST / HTTP/1.1\r\n", b"*x\r\n", b"*0\r\n", b"*1\r\n:1\r\n", b"*1\r\n$1\r\nab\r\n", b"*1\r\n" * 9999]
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
