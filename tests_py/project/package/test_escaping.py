"""A name that a user chose cannot break a line or control a terminal, in an error, a warning or a log record."""

import io
import logging
import pickle
import warnings

import pytest

from distributed_consistent_cache import AsyncCache, Cache, CacheError
from support import servers
from support.connecting import open_cache

NAME = "odd\x1b[2J\n\u202ename"
QUOTED_IN_URL = "odd%1b[2J%0a%e2%80%aename"
Odd = type(NAME, (), {})


def named(function):
    function.__qualname__ = f"<locals>.{NAME}"
    return function


def closure_over(value):
    return named(lambda number=0: (number, bool(value)))


def assert_escaped(text):
    assert "odd" in text
    assert text.isprintable()


ERRORS = {
    "generator": lambda cache: cache.memoize(named(lambda: (yield))),
    "ignore": lambda cache: cache.memoize(ignore=["other"])(named(lambda: 1)),
    "argument's function": lambda cache: cache.memoize(closure_over(1))(io.BytesIO()),
    "argument's class": lambda cache: cache.memoize(lambda value: value)(Odd()),
    "version": lambda cache: cache.memoize(version=Odd())(lambda: 1),
    "memoized twice": lambda cache: cache.memoize(cache.memoize(closure_over(1))),
    "not a function": lambda cache: cache.memoize(type(NAME, (), {"__call__": print})()),
    "pickled function": lambda cache: pickle.dumps(cache.memoize(closure_over(1))),
    "template": lambda cache: cache.memoize(tags=["{number}"])(closure_over(1)),
    "option": lambda cache: cache.memoize(**{NAME: 1}),
    "class of a tag": lambda cache: cache.set("key", 1, tags=[Odd()]),
    "class of a namespace": lambda cache: cache.namespace(Odd()),
    "class of a cache": lambda _: AsyncCache(Odd()),
    "class of a URL": lambda _: Cache.from_url(Odd()),
    "class of a value": lambda cache: cache.set("key", Odd()),
    "lock": lambda cache: cache.lock(NAME, ttl=1).release(),
    "counter": lambda cache: (cache.set(NAME, "text"), cache.incr(NAME)),
    "path in a URL": lambda _: Cache.connect(f"unix:///nonexistent/{QUOTED_IN_URL}"),
}


@pytest.mark.parametrize("call", ERRORS.values(), ids=ERRORS)
def test_names_are_escaped_in_errors_and_warnings(call):
    with Cache(nodes=1) as cache, warnings.catch_warnings(action="error"), pytest.raises(Exception) as raised:  # noqa: PT011
        call(cache)
    assert_escaped(str(raised.value))


def test_path_of_a_new_server_is_escaped_in_errors_and_logs(socket_folder, caplog):
    with open_cache([servers.three()[0].url], prefix="escaping:") as cache, pytest.raises(CacheError) as raised:
        cache.add_server(f"unix://{socket_folder}/{QUOTED_IN_URL}")

    assert_escaped(str(raised.value))
    assert "".join(caplog.messages).isprintable()


def test_name_of_a_function_is_escaped_in_logs(caplog):
    with open_cache([servers.three()[0].url], prefix="escaping:") as cache:
        caplog.clear()
        cache.memoize(closure_over(io.BytesIO())).key_for()

    messages = [message for message in caplog.messages if "for each function" in message]
    assert len(messages) == 2
    for message in messages:
        assert_escaped(message)


def test_record_without_such_characters_keeps_its_template(caplog):
    logging.getLogger("distributed_consistent_cache").warning("about %s", "a name")
    assert [(record.msg, record.args) for record in caplog.records] == [("about %s", ("a name",))]
