"""A site of Django has its cache and its sessions in a cluster. The functions of the cache come first, then visitors
log in for some seconds.

usage: django_site.py SECONDS TOKEN PORT...
"""
import socket
import sys
import time

import django
from django.conf import settings
from django.http import HttpResponse
from django.urls import path
from redis.backoff import ExponentialBackoff
from redis.exceptions import ConnectionError
from redis.retry import Retry

seconds, token, *ports = sys.argv[1:]
resolve = socket.getaddrinfo


def addresses(host, *args, **options):
    """The name `nodes` has the addresses of all nodes, as in the DNS of a cluster."""
    if host != "nodes":
        return resolve(host, *args, **options)
    return [found for port in ports for found in resolve("127.0.0.1", port, type=socket.SOCK_STREAM)]


socket.getaddrinfo = addresses
settings.configure(
    CACHES={
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": f"redis://app:{token}@nodes:6379",
            "KEY_PREFIX": "app",
            "OPTIONS": {"retry": Retry(ExponentialBackoff(), 10), "retry_on_error": [ConnectionError]},
        }
    },
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    PASSWORD_HASHERS=["django.contrib.auth.hashers.MD5PasswordHasher"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="for a test",
)
django.setup()

from django.contrib import auth
from django.core.cache import cache
from django.core.management import call_command
from django.test import Client


def login(request):
    user = auth.authenticate(request, username=request.POST["name"], password=request.POST["password"])
    if user is None:
        return HttpResponse(status=403)
    auth.login(request, user)
    return HttpResponse()


def visit(request):
    if not request.user.is_authenticated:
        return HttpResponse(status=401)
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(request.session["visits"])


def logout(request):
    auth.logout(request)
    return HttpResponse()


urlpatterns = [path("login", login), path("visit", visit), path("logout", logout)]


def use_cache():
    value = {"name": "Zoë", "bytes": b"\xff\0", "numbers": [1, 2.5, None]}
    cache.set("value", value)
    assert cache.get("value") == value and "value" in cache
    assert cache.get("missing") is None and cache.get("missing", 7) == 7
    assert cache.add("added", 1) and not cache.add("added", 2) and cache.get("added") == 1
    assert cache.incr("added") == 2 and cache.incr("added", 10) == 12 and cache.decr("added") == 11
    try:
        raise AssertionError(cache.incr("missing"))
    except ValueError:
        pass
    assert cache.get_or_set("computed", lambda: "once") == "once"
    assert cache.get_or_set("computed", lambda: "twice") == "once"
    assert cache.get_many(["value", "missing", "added"]) == {"value": value, "added": 11}

    cache.set("value", "second", version=2)
    assert cache.get("value", version=2) == "second" and cache.get("value") == value
    assert cache.incr_version("added") == 2 and cache.get("added") is None and cache.get("added", version=2) == 11

    cache.set("short", 1, timeout=1)
    cache.set("longer", 1, timeout=1)
    cache.set("forever", 1, timeout=None)
    assert cache.touch("longer", 100) and not cache.touch("missing")
    cache.set("gone", 1, timeout=0)
    assert cache.get("gone") is None
    time.sleep(1.5)
    assert cache.get("short") is None and cache.get("longer") == 1 and cache.get("forever") == 1

    assert cache.delete("value") and not cache.delete("value") and cache.get("value") is None
    assert cache.set_many({"longer": 2, "forever": 2}) == []
    assert cache.get_many(["longer", "forever"]) == {"longer": 2, "forever": 2}
    cache.delete_many(["longer", "forever"])
    assert cache.get_many(["longer", "forever"]) == {}
    cache.clear()
    assert cache.get("computed") is None


def use_session(engine):
    """Someone logs in, looks at some pages, and logs out."""
    settings.SESSION_ENGINE = engine
    browser = Client()
    assert browser.get("/visit").status_code == 401
    assert browser.post("/login", {"name": "alice", "password": "wrong"}).status_code == 403
    assert browser.post("/login", {"name": "alice", "password": "secret"}).status_code == 200
    for number in range(1, 6):
        assert browser.get("/visit").content == b"%d" % number
    in_cache = browser.session.cache_key
    assert cache.get(in_cache)["visits"] == 5
    assert browser.get("/logout").status_code == 200
    assert cache.get(in_cache) is None and browser.get("/visit").status_code == 401


call_command("migrate", verbosity=0)
auth.get_user_model().objects.create_user("alice", password="secret")
use_cache()
print("the cache works", flush=True)

sessions, longest, end = 0, 0, time.monotonic() + int(seconds)
while time.monotonic() < end:
    for engine in ["django.contrib.sessions.backends.cache", "django.contrib.sessions.backends.cached_db"]:
        began = time.monotonic()
        use_session(engine)
        sessions, longest = sessions + 1, max(longest, time.monotonic() - began)
print(f"{sessions} sessions, the longest took {longest:.1f} s")
