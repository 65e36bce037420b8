"""A site with sessions in the cluster at `NODES`. `ENGINE` is "flask_session", or a session engine of Django, whose
database is the file `DATABASE`."""

import os
import time

import flask
from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import HttpResponse
from django.urls import path
from flask_session import Session

from replidict.contrib.cachelib import ReplidictCache

ENGINE = os.environ["ENGINE"]
URL = f"replidict://?connect={os.environ['NODES']}&timeout=60&prefix=sites/{ENGINE}/"


def act(session, action, log_out):
    """Carry out an action, and return the user's name."""
    if action == "login":
        session["user"] = "ann"
    elif action == "logout":
        log_out()
    elif action == "save" and "user" in session:
        session["seen"] = time.time()
    return session.get("user", "nobody")


def django_view(request, action):
    return HttpResponse(act(request.session, action, request.session.flush))


def flask_view(action):
    return act(flask.session, action, flask.session.clear)


if ENGINE == "flask_session":
    application = flask.Flask(__name__)
    application.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=ReplidictCache(URL))
    application.add_url_rule("/<action>", view_func=flask_view)
    Session(application)
else:
    database = {"NAME": os.environ["DATABASE"], "OPTIONS": {"timeout": 60, "transaction_mode": "IMMEDIATE"}}
    settings.configure(
        ALLOWED_HOSTS=["127.0.0.1"],
        CACHES={"default": {"BACKEND": "replidict.contrib.django.ReplidictCache", "LOCATION": URL}},
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", **database}},
        DEBUG_PROPAGATE_EXCEPTIONS=True,
        INSTALLED_APPS=["django.contrib.sessions"],
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="only for this test",
        SESSION_ENGINE=ENGINE,
    )
    urlpatterns = [path("<action>", django_view)]
    application = get_wsgi_application()
    call_command("migrate", verbosity=0)
    connections.close_all()  # gunicorn forks next
