"""Runs the Python program of docs/reference/hashing.md on the hash vectors of clusterkit-core."""

import json
import re
import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
FUNCTIONS = {"md5": "md5_partition", "sha256": "sha256_partition", "xxh3_64": "xxh3_partition"}


def main() -> None:
    page = (ROOT / "docs/reference/hashing.md").read_text(encoding="utf-8")
    program: dict[str, Any] = {}
    for block in re.findall(r"^```python\n(.*?)^```", page, re.MULTILINE | re.DOTALL):
        exec(block, program)  # noqa: S102 - running the page is the check
    document = (ROOT / "clusterkit-core/tests/data/hash-vectors.json").read_text(encoding="utf-8")
    vectors = [it for it in json.loads(document)["vectors"] if it["algorithm"] in FUNCTIONS]
    for vector in vectors:
        partition_of = program[FUNCTIONS[vector["algorithm"]]]
        for count, expected in vector["partitions"].items():
            found = partition_of(bytes.fromhex(vector["key_hex"]), int(count))
            if found != expected:
                sys.exit(f"docs/reference/hashing.md gives partition {found} of {count} for {vector}")
    print(f"docs/reference/hashing.md: the Python program is right for {len(vectors)} keys")


if __name__ == "__main__":
    main()
