"""Flask with Flask-Caching and Flask-Session: all workers of gunicorn share results and sessions.

    pip install gunicorn 'distributed-consistent-cache[flask,local]'
    gunicorn --workers 4 app:app

Ask for http://127.0.0.1:8000/ada twice: whichever worker answers, it has the report, and knows how often you came.
"""

import os
import time
from typing import Any

from flask import Flask, session
from flask_caching import Cache as FlaskCaching
from flask_session import Session

from distributed_consistent_cache.contrib.cachelib import Cache

app = Flask(__name__)
app.config.update(
    CACHE_TYPE="distributed_consistent_cache.contrib.flask.cache",
    CACHE_ARGS=["local:flask-example"],
    SESSION_TYPE="cachelib",
    SESSION_CACHELIB=Cache("local:flask-example"),
)
cache = FlaskCaching(app)
Session(app)


@cache.memoize(timeout=300)
def report(user: str) -> dict[str, Any]:
    """A slow query. Workers share its result, but Flask-Caching lets concurrent misses each run it."""
    time.sleep(0.1)
    return {"user": user, "made_by": os.getpid()}


@app.get("/<user>")
def answer(user: str) -> dict[str, Any]:
    """Answer a request."""
    session["visits"] = session.get("visits", 0) + 1
    return {"answered_by": os.getpid(), "report": report(user), "visits": session["visits"]}
