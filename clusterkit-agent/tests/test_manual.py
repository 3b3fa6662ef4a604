"""The Python programs of the manual, and the project that `clusterkit new --python` writes.

`cargo xtask compat` sets RELEASED_MANUAL to a folder with those of the previous release.
"""

import ast
import asyncio
import fcntl
import inspect
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import AGENT, CLI
from clusterkit.agent import Agent
from clusterkit.agent.testing import FakeAgent

RELEASED = os.environ.get("RELEASED_MANUAL")
MANUAL = Path(RELEASED or Path(__file__).parents[2])


def programs(page):
    return re.findall(r"^```python\n(.*?)^```", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)


PAGES = sorted(filter(programs, MANUAL.glob("docs/**/*.md")))
assert PAGES


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_programs_of_a_page_run(page):
    """A block with imports continues the page's program. Any other is a fragment, which gets an `agent` of its own."""
    page_names = {"__name__": __name__}
    for program in programs(page):
        names = page_names if re.search(r"^(from|import) ", program, re.MULTILINE) else {"agent": Agent()}
        code = compile(program, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        if code.co_flags & inspect.CO_COROUTINE:
            with FakeAgent(names["agent"]):
                asyncio.run(eval(code, names))
        else:
            exec(code, names)


def test_a_new_python_project_passes_its_test(tmp_path):
    if RELEASED:
        project = MANUAL / "templates/python"
    else:
        project = tmp_path / "rooms"
        subprocess.run([CLI, "new", "--python", project], check=True)
    path = os.pathsep.join([os.path.dirname(AGENT), os.path.dirname(CLI), os.environ["PATH"]])
    # The project's test has fixed ports, and `.ci/run` runs the steps `agent` and `compat` at once.
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        command = [sys.executable, "-B", "-m", "pytest", "-p", "no:cacheprovider"]
        subprocess.run(command, cwd=project, env=os.environ | {"PATH": path}, check=True)
