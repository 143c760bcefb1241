"""A Flask site with a cached page and with sessions, for `test_real_sites.py`."""

import os
from pathlib import Path

from flask import Flask, session
from flask_caching import Cache
from flask_session import Session

from distributed_consistent_cache.contrib import cachelib

app = Flask(__name__)
app.config.update(
    CACHE_TYPE="distributed_consistent_cache.contrib.flask.cache",
    CACHE_ARGS=[os.environ["CACHE_URL"]],
    SESSION_TYPE="cachelib",
    SESSION_CACHELIB=cachelib.Cache(os.environ["CACHE_URL"]),
)
cache = Cache(app)
Session(app)

TITLE = Path("title").absolute()
TITLE.write_text("first")


@app.after_request
def name_worker(response):
    response.headers["X-Worker"] = os.getpid()
    return response


@app.get("/")
@cache.cached()
def home():
    return TITLE.read_text()


@app.post("/publish/<title>")
def publish(title):
    TITLE.write_text(title)
    cache.clear()
    return ""


@app.post("/login/<name>")
def log_in(name):
    session["user"] = name
    return ""


@app.get("/account")
def account():
    session["token"] = os.urandom(8).hex()
    return session.get("user", "")
