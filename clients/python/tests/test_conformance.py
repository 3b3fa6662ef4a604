"""Runs the client on `conformance/cases.json`, and compares the generated messages with the proto file."""

import itertools
import json
import re
from pathlib import Path

import grpc
import pytest
from fakes import CASES, LIMIT, ROOT, connect, topology
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.json_format import ParseDict

import clusterkit
from clusterkit import AttemptError, Outcome, ReadFrom, classify
from clusterkit._follower import Follower
from clusterkit._hashing import partitioner
from clusterkit._topology import parse
from clusterkit.v1 import clusterkit_pb2 as pb

RESULTS = {
    clusterkit.RefusedError: "refused",
    clusterkit.UnknownOutcomeError: "unknown",
    clusterkit.UnservedError: "unserved",
    clusterkit.NoTargetError: "no_target",
}


def each(kind):
    return pytest.mark.parametrize("case", CASES[kind], ids=lambda case: case["name"])


def test_the_generated_messages_match_the_proto_file():
    # A Rust test keeps this descriptor set current. Generators differ only in comments and default JSON names.
    files = FileDescriptorSet.FromString((ROOT / "clusterkit-http/src/grpc/descriptor_set.bin").read_bytes()).file
    (expected,) = [file for file in files if file.name == pb.DESCRIPTOR.name]
    generated = FileDescriptorProto.FromString(pb.DESCRIPTOR.serialized_pb)
    for file in (expected, generated):
        file.ClearField("source_code_info")
        messages = list(file.message_type)
        for message in messages:
            messages.extend(message.nested_type)
            for field in message.field:
                field.ClearField("json_name")
    assert generated == expected, "generate the messages again, as the README says"
    types = Path(pb.__file__).with_suffix(".pyi").read_text(encoding="utf-8")
    declared = re.findall(r"^class (\w+)\(_message.Message\):\n    __slots__ = (.*)", types, re.MULTILINE)
    fields = {message.name: [field.name for field in message.field] for message in expected.message_type}
    assert {name: re.findall(r"\w+", slots) for name, slots in declared} == fields


def test_keys_have_the_partitions_of_the_vectors():
    vectors = json.loads((ROOT / "conformance" / CASES["hash_vectors"]).read_text(encoding="utf-8"))
    described = {
        "xxh3_64": {"encoding": "uint64", "reduce": "multiply_shift"},
        "md5": {"encoding": "big_endian_uint32", "reduce": "modulo"},
        "fnv1a_32": {"encoding": "uint32", "reduce": "modulo"},
        "sha256": {"encoding": "big_endian_uint64", "reduce": "multiply_shift"},
    }

    def partition(name, suffix, count, key):
        return partitioner(pb.Hash(algorithm=name + suffix, partition_count=count, **described[name]))(key)

    assert {vector["algorithm"] for vector in vectors["vectors"]} == set(described)
    for vector in vectors["vectors"]:
        for count, expected in vector["partitions"].items():
            assert partition(vector["algorithm"], "", int(count), bytes.fromhex(vector["key_hex"])) == expected, vector
    for group in vectors["groups"]:
        for name, expected in group["partitions"].items():
            assert partition(name, "+groups", 64, group["key"].encode()) == expected, group
    assert partition("md5", "", 64, b"{user:1}:cart") != partition("md5", "", 64, b"user:1")


@each("watches")
def test_a_watch_ends_with_the_expected_routes(case):
    follower = Follower([], None, LIMIT)
    follower.topology = parse(topology("initial"))
    # The client reads the final keep-alive only if it keeps the stream.
    stream = iter([ParseDict(message, pb.WatchResponse()) for message in [*case["messages"], {}]])
    follower.read("a node", stream, follower.topology)
    assert len(list(stream)) == (1 if case["open_again"] else 0)

    found = follower.topology
    assert found.epoch == case["epoch"]
    assert {node.id: node.address for node in found.nodes.values()} == case["addresses"]
    assert case["routes"] == [
        {
            "epoch": row.epoch,
            "primary": next((target.node.id for target in found.targets(partition)), None),
            "readers": [target.node.id for target in found.targets(partition, ReadFrom.PRIMARY_FIRST)],
        }
        for partition, row in enumerate(found.rows)
    ]


def test_statuses_have_the_expected_outcomes(client, nodes):
    for case in CASES["http_statuses"]:
        error = AttemptError.from_http(case["status"], case.get("body", "").encode(), case.get("headers"))
        assert (error.outcome.value, error.epoch) == (case["outcome"], case.get("epoch", 0)), case
    for case in CASES["grpc_statuses"]:

        def fail(context, case=case):
            context.set_trailing_metadata(list(case.get("trailers", {}).items()))
            context.abort(grpc.StatusCode[case["name"]], "scripted")

        nodes[0].fail = fail
        with pytest.raises(grpc.RpcError) as raised:
            client.channel(nodes[0].address).unary_unary("/clusterkit.v1.Cluster/Fail")(b"", timeout=LIMIT)
        assert raised.value.code().value[0] == case["code"]
        error = classify(raised.value)
        assert (error.outcome.value, error.epoch) == (case["outcome"], case.get("epoch", 0)), case


@each("calls")
def test_a_call_takes_the_expected_steps(case, nodes, monkeypatch):
    node = nodes[0]
    node.topology = topology(case["topology"], node.address)
    steps = [step for step in case["attempts"] for _ in range(step.get("times", 1))]
    # The delays of the backoffs, and the numbers of backoffs and fetches at each attempt.
    delays, seen = [], []

    def attempt(target, _timeout):
        step = steps[len(seen)]
        assert target.node.id == step["node"]
        seen.append((len(delays), node.fetches))
        if "then" in step:
            node.topology = topology(step["then"], node.address)
        if step["outcome"] != "ok":
            raise AttemptError("scripted", Outcome(step["outcome"]), epoch=step.get("epoch", 0))
        return "ok"

    with connect(node.address) as client:
        monkeypatch.setattr(client._follower, "wait_until", lambda _, delay: delays.append(delay))
        settings = {"idempotent": case["idempotent"], "read_from": ReadFrom(case["read_from"])}
        try:
            result = client.call(CASES["key"], attempt, deadline=case["deadline_ms"] / 1000, **settings)
        except clusterkit.CallError as error:
            result = RESULTS[type(error)]

    names = {(0, 0): "next_candidate", (0, 1): "refresh", (1, 1): "back_off"}
    taken = [names[after[0] - before[0], after[1] - before[1]] for before, after in itertools.pairwise(seen)]
    assert (taken + ["end"] * bool(seen), result) == ([step["next"] for step in steps], case["result"])
    for at, delay in enumerate(delays if steps else ()):
        assert 1 <= delay / min(0.01 * 2**at, 0.5) <= 2
