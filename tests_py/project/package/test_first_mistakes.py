"""Calls that a new user is likely to make either work, or fail with a message that leads to the fix."""

import asyncio
import gc
import re
import subprocess
import sys
import typing
import weakref
from operator import methodcaller
from unittest import mock

import pytest

from distributed_consistent_cache import AsyncCache, Cache


@pytest.fixture
def cache():
    with Cache.from_url("memory://") as cache:
        yield cache


@pytest.mark.parametrize("url", ["redis://:secret@localhost", "memory://", ["redis://:secret@a", "redis://b"]])
def test_a_url_as_the_number_of_nodes_names_from_url_and_hides_the_password(url):
    with pytest.raises(TypeError, match=r"no cache was opened.*Cache\.from_url\(url\)") as raised:
        Cache(url)
    assert "secret" not in str(raised.value)


def test_a_pattern_for_clear_names_namespaces_and_deletes_nothing(cache):
    users, awaited = cache.namespace("users"), AsyncCache(cache)
    cache.set("user:1", "Ada")
    users.set("user:1", "Ada")
    for clear in (
        cache.clear,
        users.clear,
        lambda pattern: asyncio.run(awaited.clear(pattern)),
        lambda pattern: asyncio.run(awaited.namespace("users").clear(pattern)),
    ):
        with pytest.raises(TypeError, match=r"takes no pattern.*namespace") as raised:
            clear("user:*")
        assert "ttl" not in str(raised.value)
    assert cache.get_value("user:1") == users.get_value("user:1") == "Ada"


@pytest.mark.parametrize("name", ["delete", "get", "put", "get_or_compute", "clear_tag"])
@pytest.mark.parametrize(
    "view",
    [lambda cache: cache, AsyncCache, lambda cache: cache.namespace("users")],
    ids=["sync", "async", "namespace"],
)
def test_a_method_of_one_instance_can_be_patched(cache, view, name):
    target, other = view(cache), view(Cache(nodes=1))
    with mock.patch.object(target, name) as replaced:
        assert getattr(target, name) is replaced
        assert getattr(other, name) is not replaced
    assert getattr(target, name).__name__ == name


def test_an_option_cannot_be_set_as_an_attribute_except_on_a_subclass(cache):
    class Own(Cache):
        pass

    with pytest.raises(AttributeError, match="Pass options when you open it"):
        cache.default_ttl = 60
    own = Own(nodes=1)
    own.label = "mine"
    assert own.label == "mine"


def test_a_cache_that_its_replaced_method_refers_to_is_collected():
    cache = Cache(nodes=1)
    cache.delete = cache.remove
    reference = weakref.ref(cache)
    del cache
    gc.collect()
    assert reference() is None


def items(page: int, size=10):
    return page


@pytest.mark.parametrize("tag", ["page:{page}", "{page.real}", "page:{page:03}", "{size}:{page!r}"])
def test_tag_template_is_refused_with_a_form_that_works(cache, tag):
    with pytest.raises(ValueError, match="not a template") as caught:
        cache.memoize(tags=[tag])(items)

    corrected = cache.memoize(tags=eval(str(caught.value).partition("tags=")[2]))(items)
    corrected(1)
    assert corrected.key_for(1) in cache
    cache.clear_tag(tag.format(page=1, size=10))
    assert corrected.key_for(1) not in cache


def test_hash_tag_is_no_template(cache, recwarn):
    cache.memoize(tags=["{shop}:pages"])(items)
    assert recwarn.list == []


def test_memory_warns_in_the_process(caplog):
    Cache.from_url("memory://", memory=None, node_capacity="8MiB").close()
    Cache.from_url("memory://", memory="1GiB").close()

    (message,) = caplog.messages
    assert "memory is ignored" in message
    assert "set node_capacity" in message


def test_memory_warns_on_a_server(start_server, caplog):
    Cache.from_url(start_server().url, memory="1GiB", connect_timeout=None).close()
    assert "only to local://: set maxmemory" in caplog.text


@pytest.mark.parametrize(
    ("url", "options", "nearest"),
    [
        ("memory://", {"defualt_ttl": 1}, "default_ttl"),
        ("memory://", {"ttl": 1}, "default_ttl"),
        ("memory://", {"bypas": True}, "bypass"),
        ("memory://?replica=1", {}, "replicas"),
        ("memroy://", {}, "memory"),
        ("locmem://", {}, "memory"),
        ("locale://shop", {}, "local"),
        ("reddis://:secret@127.0.0.1", {}, "redis"),
    ],
)
def test_unknown_option_or_scheme_suggests_the_nearest(url, options, nearest):
    with pytest.raises((TypeError, ValueError), match=f"Did you mean '{nearest}'") as raised:
        Cache.from_url(url, **options)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("capacity", "node_entries= in entries or node_capacity= in bytes$"),
        ("maxsize", "node_entries="),
        ("memory", "node_capacity="),
        ("ttl", "Did you mean 'default_ttl'"),
        ("timeout", "pass default_ttl="),
        ("replication_factor", "Did you mean 'replicas'"),
        ("num_nodes", "Did you mean 'nodes'"),
        ("NODE_CAPACITY", "Did you mean 'node_capacity'"),
        ("password", r"Cache\.from_url"),
        ("key_prefix", "'prefix' needs servers"),
        ("xyz", r"help\(Cache\)"),
    ],
)
def test_unknown_option_of_an_in_process_cache_says_what_to_pass(name, advice):
    with pytest.raises(TypeError, match=f"argument '{name}'; no cache was opened.*{advice}") as raised:
        Cache(**{name: "sesame"})
    assert "sesame" not in str(raised.value)


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("capacity", "To limit a server"),
        ("node_capacity", "To limit a server"),
        ("socket_timeout", "Did you mean 'timeout'"),
        ("db", "Put the address and the login in a URL"),
        ("nodes", "The option 'nodes' does not apply"),
    ],
)
def test_unknown_option_of_servers_says_what_to_pass(name, advice):
    with pytest.raises(TypeError, match=f"argument '{name}'; no cache was opened. {advice}"):
        Cache.connect("unix://", **{name: 1})


def test_unknown_size_option_of_from_url_names_the_limits_of_nodes_and_servers():
    with pytest.raises(TypeError, match=r"node_entries=.*node_capacity=.*memory=.*maxmemory"):
        Cache.from_url("memory://", capacity=100)


def test_unknown_argument_suggests_the_nearest(cache):
    with pytest.raises(TypeError, match="Did you mean 'version'"):
        cache.memoize(verison=2)
    with pytest.raises(TypeError, match="Did you mean 'tags'"):
        cache.set("key", 1, tag="a")


@pytest.fixture(params=["sync", "async", "namespace", "async namespace"])
def any_view(request, cache):
    root = AsyncCache(cache) if "async" in request.param else cache
    return root.namespace("users") if "namespace" in request.param else root


@pytest.mark.parametrize(
    ("name", "advice"),
    [("keys", "Iterate"), ("items", "mapping"), ("delete_many", "remove_many"), ("get_or_set", "get_or_compute")],
)
def test_a_method_of_other_caches_is_missing_and_names_ours_where_that_is_cheap(any_view, name, advice):
    hint = f".*{advice}" if sys.version_info >= (3, 13) else ""
    with pytest.raises(AttributeError, match=f"no attribute '{name}'{hint}"):
        getattr(any_view, name)

    assert not hasattr(type(any_view), name)
    assert name not in dir(any_view)
    assert not hasattr(mock.Mock(spec=any_view), name)
    assert not hasattr(mock.Mock(spec=type(any_view)), name)


def test_a_protocol_finds_no_method_of_other_caches(any_view):
    @typing.runtime_checkable
    class Bulk(typing.Protocol):
        def set_many(self, items): ...

    assert not isinstance(any_view, Bulk)
    assert not issubclass(type(any_view), Bulk)


def test_a_property_of_a_later_base_class_keeps_its_setter():
    assigned = []

    class Listing:
        items = property(fset=lambda _, value: assigned.append(value))

    class Own(Cache, Listing):
        pass

    Own(nodes=1).items = 7
    assert assigned == [7]


@pytest.mark.parametrize("cls", [Cache, AsyncCache])
def test_a_tracer_that_wraps_every_method_finds_none_of_other_caches(cls):
    methods = {name for name in dir(cls) if not name.startswith("_") and callable(getattr(cls, name))}

    assert "get" in methods
    assert not methods & {"keys", "items", "delete_many"}


def test_a_method_of_other_caches_names_ours_at_the_prompt():
    advice = {"keys": "Iterate", "items": "mapping", "delete_many": "remove_many", "mget": "get_many"}
    views = ["cache", "AsyncCache(cache)", "cache.namespace('a')", "AsyncCache(cache).namespace('a')"]
    typed = "from distributed_consistent_cache import AsyncCache, Cache\ncache = Cache()\n"
    typed += "".join(f"{view}.{name}\n" for view in views for name in advice)

    done = subprocess.run([sys.executable, "-i"], input=typed, capture_output=True, text=True, timeout=100, check=True)

    for name, text in advice.items():
        assert len(re.findall(f"AttributeError: .* no attribute '{name}'.*{text}", done.stderr)) == len(views)
        assert not hasattr(Cache(nodes=1), name)


def test_a_subclass_can_define_the_methods_of_other_caches():
    class Listing:
        def keys(self):
            return list(self)

    class Own(Cache, Listing):
        pass

    own = Own(nodes=1)
    own.items = 3

    assert (own.keys(), own.items, Own.keys) == ([], 3, Listing.keys)
    assert {"keys", "items"} <= set(dir(own))


@pytest.mark.parametrize(
    ("method", "argument", "advice"),
    [("add", "timeout", "ttl="), ("add", "tags", "call set"), ("incr", "delta", "by="), ("incr", "expire", "ttl=")],
)
def test_an_argument_of_other_caches_names_ours(any_view, cache, method, argument, advice):
    with pytest.raises(TypeError, match=f"'{argument}'; nothing was done.*{advice}"):
        asyncio.run(getattr(any_view, method)("key", 1, **{argument: 5}))
    assert list(cache) == []


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (methodcaller("put", "key", 2, timeout=5), "ttl="),
        (methodcaller("put", "key", 2, tags=["a"]), "call set"),
        (methodcaller("put_many", {"key": 2}, timeout=5), "pass ttl="),
        (methodcaller("put_many", {"key": 2}, tags=["a"]), "call set"),
        (methodcaller("replace", "key", 2, timeout=5), "pass ttl="),
        (methodcaller("replace", "key", 2, 5), "too many positional.*pass ttl="),
        (methodcaller("replace", "key", 2, tll=5), "Did you mean 'ttl'"),
        (methodcaller("touch", "key", timeout=5), "'timeout'.*pass ttl="),
        (methodcaller("touch", "key", ex=None), "'ex'.*pass ttl="),
        (methodcaller("touch", "key"), "missing.*pass ttl="),
        (methodcaller("get_and_touch", "key", expire=5), "pass ttl="),
        (methodcaller("lock", "key", expire=5), "'expire'.*pass ttl="),
        (methodcaller("lock", "key", timeout=5), "missing.*pass ttl="),
        (methodcaller("lock", "key", timeout=5, blocking_timeout=1), "pass timeout=.*ttl="),
        (methodcaller("lock", "key", 5, blocking=False), "timeout=0"),
    ],
    ids=str,
)
def test_a_call_in_the_form_of_other_caches_says_what_to_pass(any_view, call, advice):
    with pytest.raises(TypeError, match=advice) as raised:
        asyncio.run(call(any_view))
    assert "nothing was done" in str(raised.value)


def test_keys_as_separate_arguments_are_not_taken_for_a_timestamp(any_view):
    with pytest.raises(TypeError, match=r"^keys must be an iterable of str, not str; nothing was done$"):
        asyncio.run(any_view.remove_many("a", "b"))


def test_redis_pys_argument_of_acquire_names_ours(any_view):
    with pytest.raises(TypeError, match=r"'blocking_timeout'; nothing was done.*pass timeout="):
        asyncio.run(any_view.lock("key", 5).acquire(blocking_timeout=1))


def test_a_wrong_type_keeps_its_own_error(any_view):
    with pytest.raises(TypeError, match=r"^key must be str, not int; nothing was done$"):
        asyncio.run(any_view.touch(1, 5))


def test_a_coroutine_method_with_hints_is_mocked_as_one(cache):
    with mock.patch.object(AsyncCache(cache), "touch") as replaced:
        assert isinstance(replaced, mock.AsyncMock)
