"""A Django site that caches its pages, keeps sessions, and puts jobs into a queue, all in the cluster at `NODES`."""

import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.cache import cache_page

from replidict import ReplicatedDict

BACKEND = "replidict.contrib.django.ReplidictCache"
URL = f"replidict://?connect={os.environ['NODES']}&timeout=60"

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"],
    CACHES={
        "default": {"BACKEND": BACKEND, "LOCATION": URL},
        "pages": {"BACKEND": BACKEND, "LOCATION": f"{URL}&pickle=true&prefix=pages/&max_bytes={os.environ['QUOTA']}"},
    },
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="only for this test",
    SESSION_ENGINE="replidict.contrib.django",
)
orders = ReplicatedDict.connect(os.environ["NODES"].split(","), copy=False, timeout=60).queue("orders/")


@cache_page(3600, cache="pages")
def page(request, size):
    return HttpResponse(os.urandom(size))


def order(request):
    request.session["orders"] = request.session.get("orders", 0) + 1
    orders.put(request.session["orders"])
    return HttpResponse(str(request.session["orders"]))


urlpatterns = [path("page/<int:size>", page), path("order", order)]
application = get_wsgi_application()
