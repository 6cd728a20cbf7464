"""Django's Redis cache and Flask-Session, with their default settings. The arguments are the Redis ports of the servers."""
import sys
import time

import flask
import flask_session
import redis
from django.conf import settings
from django.core.cache import cache

ports = [int(port) for port in sys.argv[1:]]

# Django writes to the first server, and reads from the others.
servers = [f"redis://127.0.0.1:{port}" for port in ports]
settings.configure(CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": servers}})
cache.set("page", {"title": "home"})
assert cache.get("page") == {"title": "home"}
assert cache.add("lock", 1) and not cache.add("lock", 2)
assert cache.incr("lock", 5) == 6 and cache.decr("lock") == 5
assert cache.touch("lock", 60) and cache.touch("lock", None) and not cache.touch("missing")
many = {f"key{number}": "v" * number for number in range(1300)}
cache.set_many(many)
assert cache.get_many([*many, "missing"]) == many
cache.delete_many(many)
assert cache.get_or_set("key0", "new") == "new" and cache.delete("key0") and not cache.has_key("key0")
cache.set("short", 1, 1)
deadline = time.monotonic() + 60
while cache.has_key("short"):
    assert time.monotonic() < deadline, "the key does not expire"
cache.clear()
assert cache.get("page") is None

app = flask.Flask("visits")
app.config.update(SESSION_TYPE="redis", SESSION_REDIS=redis.Redis(port=ports[0]))
flask_session.Session(app)


@app.get("/")
def visit():
    flask.session["visits"] = flask.session.get("visits", 0) + 1
    return str(flask.session["visits"])


@app.get("/logout")
def logout():
    flask.session.clear()
    return ""


browser, other_server = app.test_client(), redis.Redis(port=ports[-1])
assert [browser.get("/").text for _ in range(3)] == ["1", "2", "3"]
[session] = other_server.keys("session:*")
assert other_server.ttl(session) > 30 * 86400
browser.get("/logout")
assert not other_server.exists(session)
