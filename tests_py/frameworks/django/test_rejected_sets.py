"""The caller of a rejected `set` can read its value back once, as django-cacheback does. No other caller can."""

import asyncio
import contextvars
import uuid

import django
import pytest
from asgiref.sync import async_to_sync
from django.conf import settings

from distributed_consistent_cache import ManualClock
from distributed_consistent_cache.contrib.django import Cache


def elsewhere(function, *args):
    return contextvars.Context().run(function, *args)


@pytest.fixture
def clock():
    return ManualClock()


@pytest.fixture
def cache(clock):
    """A backend whose caller has missed "report", which another request has deleted since."""
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()

    cache = Cache(uuid.uuid4().hex, {"OPTIONS": {"clock": clock}})
    assert cache.get("report") is None
    clock.advance(0.1)
    elsewhere(cache.delete, "report")
    yield cache
    cache.close()


READS = {
    "get": lambda cache: cache.get("report"),
    "aget": lambda cache: async_to_sync(cache.aget)("report"),
    "get_many": lambda cache: cache.get_many(["report", "other"]).get("report"),
    "aget_many": lambda cache: async_to_sync(cache.aget_many)(["report", "other"]).get("report"),
}


@pytest.mark.parametrize("read", READS.values(), ids=READS)
@pytest.mark.parametrize("is_batch", [False, True])
def test_only_the_callers_next_read_gets_a_rejected_value(cache, read, is_batch):
    assert cache.set_many({"report": "rows"}) if is_batch else not cache.set("report", "rows")
    assert (elsewhere(read, cache), read(cache), read(cache)) == (None, "rows", None)


@pytest.mark.parametrize("event", ["staleness", "ttl", "delete", "delete_pattern", "clear", "close"])
def test_rejected_value_cannot_be_read_back_after_a_delete_or_an_expiry(cache, clock, event):
    assert not cache.set("report", "rows", 1 if event == "ttl" else 300)
    if event in {"staleness", "ttl"}:
        clock.advance(2.5 if event == "staleness" else 1.5)
    else:
        getattr(cache, event)(*["report"] * event.startswith("delete"))
    assert cache.get("report") is None


@pytest.mark.parametrize("event", ["delete", "delete_many", "delete_pattern", "clear", "close", "get"])
@pytest.mark.parametrize("reader", ["task", "creator"])
def test_task_and_its_creator_cannot_read_back_a_rejected_value_once_the_other_has_read_or_deleted_it(
    cache, event, reader
):
    assert not cache.set("report", "rows")
    task = contextvars.copy_context()
    args = {"delete_many": [["report"]], "clear": [], "close": []}.get(event, ["report"])
    if reader == "task":
        getattr(cache, event)(*args)
        assert task.run(cache.get, "report") is None
    else:
        task.run(getattr(cache, event), *args)
        assert cache.get("report") is None


def test_has_key_leaves_a_rejected_value_to_the_next_read(cache):
    assert not cache.set("report", "rows")
    assert "report" in cache
    assert asyncio.run(cache.ahas_key("report"))
    assert (cache.get("report"), "report" in cache) == ("rows", False)


def test_later_computation_does_not_get_a_rejected_value(cache):
    assert not cache.set("report", "outdated")
    assert cache.get_or_set("page", lambda: cache.get("report", "current")) == "current"


def test_computation_reads_its_own_rejected_set_back(cache):
    assert cache.get_or_set("page", lambda: (cache.set("report", "rows"), cache.get("report"))) == (False, "rows")


def test_incr_does_not_store_a_rejected_value_that_is_no_counter(cache):
    assert not cache.set("report", "rows")
    with pytest.raises(ValueError, match="not found"):
        cache.incr("report")
    assert elsewhere(cache.get, "report") is None
