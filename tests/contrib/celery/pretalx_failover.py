"""Shows that pretalx, changed only in its settings, keeps a login and runs its tasks through a kill of the leader.

    python -m tests.contrib.celery.pretalx_failover python3.15 VENV

This installs pretalx from PyPI, and this clone, into the virtual environment VENV. It then runs three nodes, the web
server and a worker in a network namespace that has no Redis. It takes a few minutes, and is not part of CI.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.clusters import wait_until
from tests.support.namespaces import IN_NAMESPACES, ip
from tests.support.processes import leader, processes
from tests.support.serving import ROOT, curl

SITE = "http://127.0.0.1:8000"
PASSWORD = "a password for this run"

SETTINGS = """
from pretalx.settings import *

CACHES = {"default": {"BACKEND": "replidict.contrib.django.ReplidictCache", "LOCATION": CELERY_BROKER_URL}}
CACHES["default"]["OPTIONS"] = {"pickle": True}
SESSION_ENGINE, SESSION_CACHE_ALIAS = "django.contrib.sessions.backends.cache", "default"
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
STORAGES["staticfiles"]["BACKEND"] = "django.contrib.staticfiles.storage.StaticFilesStorage"
"""

USERS = f"""
from pretalx.common.models.settings import GlobalSettings
from pretalx.person.models import User

GlobalSettings().settings.update_check_enabled = False
for name in ("admin", "before", "after"):
    user = User(email=name + "@conference.test", name=name, is_administrator=True)
    user.set_password({PASSWORD!r})
    user.save()
"""


def browse(jar: Path, path: str, **form: str) -> str:
    """Get a page, and submit its form if there are fields."""
    request = ["-b", str(jar), "-c", str(jar), SITE + path]
    page = curl(*request)
    if not form:
        return page
    form["csrfmiddlewaretoken"] = re.findall(r'csrfmiddlewaretoken[^>]* value="?(\w+)', page)[0]
    return curl(*request, *(word for name, value in form.items() for word in ("--data-urlencode", f"{name}={value}")))


def check(python: Path, root: Path) -> None:
    """The servers end with this process, which is the first of its namespace."""
    ip("link set lo up")
    (root / "settings.py").write_text(SETTINGS)
    with processes(root) as nodes, (root / "log").open("w") as log:
        url = f"replidict://?connect={','.join(node.address for node in nodes)}"
        own = {"CELERY_BROKER": url, "CELERY_BACKEND": url, "DATA_DIR": str(root), "SITE_URL": SITE, "DEBUG": "False"}
        variables = os.environ | {f"PRETALX_{name}": value for name, value in own.items()}
        variables |= {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": str(root), "HOME": str(root)}

        def start(*arguments: str) -> subprocess.Popen[bytes]:
            return subprocess.Popen([python, *arguments], cwd=root, env=variables, stdout=log, stderr=log)

        def use(when: str) -> None:
            assert "admin@conference.test" in browse(root / "admin", "/orga/me"), "the login is lost"
            browse(root / when, "/orga/reset/", login_email=f"{when}@conference.test")
            mail = re.compile(rf"ForkPoolWorker.*\n(.+\n)*?To: .*{when}@conference")
            wait_until(lambda: mail.search((root / "log").read_text()), "the worker has sent the mail")
            print(f"{when} the kill: the user is logged in, and the worker has sent a mail", flush=True)

        assert start("-m", "pretalx", "migrate").wait() == 0
        assert start("-c", f"import django; django.setup()\n{USERS}").wait() == 0
        start("-m", "celery", "-A", "pretalx.celery_app", "worker", "-c2", "-linfo")
        start("-m", "gunicorn", "pretalx.wsgi", "--bind=127.0.0.1:8000", "--timeout=120")
        wait_until(lambda: "Listening at" in (root / "log").read_text(), "the web server listens")
        browse(root / "admin", "/orga/login/", login_email="admin@conference.test", login_password=PASSWORD)
        use("before")
        leader(nodes).kill()
        use("after")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("python", help="a Python that pretalx supports")
    parser.add_argument("venv", type=Path)
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    python = arguments.venv.absolute() / "bin" / "python"
    if arguments.inside:
        root = Path(tempfile.mkdtemp(prefix="pretalx-"))
        print(f"The log is {root}/log", flush=True)
        check(python, root)
        return
    subprocess.run([arguments.python, "-m", "venv", arguments.venv], check=True)
    subprocess.run([python, "-m", "pip", "install", "--quiet", "pretalx==2026.2.1", "gunicorn", ROOT], check=True)
    subprocess.run([*IN_NAMESPACES, sys.executable, "-m", __spec__.name, *sys.argv[1:], "--inside"], check=True)


if __name__ == "__main__":
    main()
