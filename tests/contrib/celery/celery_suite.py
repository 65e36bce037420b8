"""Runs Celery's own tests of tasks, canvas and inspect with Redis and with replidict, and compares the outcomes.

    python -m tests.contrib.celery.celery_suite [-k EXPRESSION] [--redis-run FOLDER]

It needs `redis-server`, in which the tests also keep their notes. Each run has a network namespace of its own, because
some tests dial fixed addresses. The tests that skip every backend but Redis are run with replidict, too.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import xml.etree.ElementTree as ET
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.contrib.foreign_suites import fetch, folder_with_tests_of
from tests.support.namespaces import IN_NAMESPACES

FILES = [f"t/integration/test_{name}.py" for name in ("tasks", "canvas", "inspect")]

EXCEPTIONS = {
    f"test_task_redis_result_backend::test_asyncresult_{call}_cancels_subscription": "it lists Redis's own channels"
    for call in ("forget", "get")
} | {
    "test_chord::test_chord_on_error": "it ends by reading the chord's sorted set from Redis",
    "test_group::test_nested_group_chord_body_chain": "in 5.6, it expects a timeout that replidict doesn't have",
}
"""The tests that fail only with replidict, each with the reason."""

FOR_A_BUSY_MACHINE = """
@pytest.fixture(scope="session")
def celery_worker_parameters():
    return {"ping_task_timeout": 120, "shutdown_timeout": 120}
"""

WITH_REDIS = """
ip link set lo up && redis-server --bind 127.0.0.1 --save '' --daemonize yes || exit
until redis-cli ping; do sleep 0.1; done
"$@"
"""


def outcomes(system: str, root: Path, *arguments: str, timeout: float = 3600) -> dict[str, str]:
    """Run the tests in the new folder `root`. Returns "passed", "skipped" or "failed" for each."""
    shutil.copytree(folder_with_tests_of("celery") / "t", root / "t", ignore=shutil.ignore_patterns("unit", "smoke"))
    for file in (root / name for name in FILES):
        file.write_text(re.sub(r"""(startswith\(+['"])redis""", rf"\1{system}", file.read_text()))
    with (root / "t/integration/conftest.py").open("a") as conftest:
        conftest.write(FOR_A_BUSY_MACHINE)
    (root / "pytest.ini").write_text("[pytest]\npython_classes = test_*\n")
    url = "redis://127.0.0.1" if system == "redis" else f"replidict://{root}/dict"
    variables = {"TEST_BROKER": url, "TEST_BACKEND": url, "REDIS_HOST": "127.0.0.1", "REDIS_PORT": "6379"}
    variables |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "celery.contrib.pytest,pytest_timeout"}
    tests = [sys.executable, "-m", "pytest", "-v", "--timeout=300", "--junitxml=result.xml", *FILES, *arguments]
    with (root / "log").open("w") as log:
        command = [*IN_NAMESPACES, "sh", "-c", WITH_REDIS, "sh", *tests]
        subprocess.run(command, cwd=root, env=os.environ | variables, stdout=log, stderr=log, timeout=timeout)
    return outcomes_in(root)


def outcomes_in(root: Path) -> dict[str, str]:
    found = {}
    for case in ET.parse(root / "result.xml").iter("testcase"):
        name = f"{case.get('classname').rpartition('.')[2]}::{case.get('name')}"
        tags = {each.tag for each in case}
        found[name] = "failed" if tags & {"failure", "error"} else "skipped" if "skipped" in tags else "passed"
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("-k", default="", help="which tests to run, as for pytest")
    parser.add_argument("--redis-run", type=Path, help="compare with the folder `redis` of an earlier run")
    arguments = parser.parse_args()
    root = Path(tempfile.mkdtemp(prefix="celery-suite-"))
    fetch("celery")
    print(f"The logs are in {root}", flush=True)

    def run(system: str) -> dict[str, str]:
        if system == "redis" and arguments.redis_run:
            return outcomes_in(arguments.redis_run)
        return outcomes(system, root / system, "-k", arguments.k)

    with ThreadPoolExecutor() as pool:
        redis, ours = pool.map(run, ["redis", "replidict"])
    print(f"Redis: {dict(Counter(redis.values()))}\nreplidict: {dict(Counter(ours.values()))}")
    worse = [name for name in redis if redis[name] != "failed" and ours.get(name) not in ("passed", redis[name])]
    for name in worse:
        print(f"{name}: {EXCEPTIONS.get(name, 'FAILED')}")
    return int("passed" not in redis.values() or not EXCEPTIONS.keys() >= set(worse))


if __name__ == "__main__":
    sys.exit(main())
