"""The site of the benchmark `sessions`: the same code with sessions in replidict or in Redis.

The environment variable `SITE` has the settings that differ, as JSON. Run as a program, this fills the store with as
many sessions as its argument says.
"""

import json
import os
import sys
from importlib import import_module

import django
from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

from benchmarks.suite.sessions import session_key

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="only for this benchmark",
    **json.loads(os.environ["SITE"]),
)


def read(request: HttpRequest) -> HttpResponse:
    return HttpResponse(request.session["user"])


def write(request: HttpRequest) -> HttpResponse:
    request.session["visits"] += 1
    return read(request)


def fill(count: int) -> None:
    prefix = import_module(settings.SESSION_ENGINE).SessionStore.cache_key_prefix
    for start in range(0, count, 1000):
        numbers = range(start, min(start + 1000, count))
        sessions = {session_key(n): {"user": f"user-{n}", "visits": 0, "cart": os.urandom(230).hex()} for n in numbers}
        cache.set_many({prefix + key: session for key, session in sessions.items()}, settings.SESSION_COOKIE_AGE)


urlpatterns = [path("read", read), path("write", write)]

if __name__ == "__main__":
    django.setup()
    fill(int(sys.argv[1]))
else:
    application = get_wsgi_application()
