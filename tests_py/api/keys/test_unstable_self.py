"""A memoized method that can never hit says why, once. One that can hit logs nothing."""

import asyncio
import dataclasses

import attrs
import pytest

from distributed_consistent_cache import Cache

CALLS = range(30)


@pytest.fixture
def client_class():
    with Cache.from_url("memory://") as cache:

        class Client:
            requests: int = 0

            @cache.memoize(ttl=600)
            def counted(self):
                self.requests += 1

            @cache.memoize(ttl=600)
            async def awaited(self):
                self.requests += 1

            @cache.memoize(ttl=600)
            def rate(self, currency=0):
                return currency

        yield Client


def with_cache_key(cls):
    cls.__cache_key__ = lambda self: self.requests
    return cls


@pytest.mark.parametrize(
    "define", [dataclasses.dataclass, dataclasses.dataclass(slots=True), attrs.define, with_cache_key]
)
def test_a_method_that_changes_the_key_of_self_warns_once(client_class, define, caplog):
    client = define(client_class)()
    for _ in CALLS:
        client.counted()

    (message,) = caplog.messages
    assert "Client.counted has never hit, because the key of self keeps changing" in message


def test_a_coroutine_that_changes_the_key_of_self_warns(client_class, caplog):
    client = dataclasses.dataclass(client_class)()
    for _ in CALLS:
        asyncio.run(client.awaited())

    assert "Client.awaited has never hit" in caplog.text


def test_a_new_instance_for_each_call_warns_once(client_class, caplog):
    for _ in CALLS:
        client_class().rate()

    (message,) = caplog.messages
    assert "each call has a new instance" in message


def test_short_lived_instances_that_hit_do_not_warn(client_class, caplog):
    for _ in CALLS:
        client = client_class()
        client.rate()
        client.rate()

    assert caplog.messages == []


def test_first_calls_of_lasting_instances_do_not_warn(client_class, caplog):
    for client in [client_class() for _ in CALLS]:
        client.rate()

    assert caplog.messages == []


@pytest.mark.parametrize("options", [{}, {"slots": True}, {"frozen": True, "slots": True}])
def test_different_values_and_arguments_do_not_warn(client_class, options, caplog):
    value_class = dataclasses.dataclass(**options)(client_class)
    lasting = value_class(-1)
    for number in CALLS:
        value_class(number).rate()
        lasting.rate(number)

    assert caplog.messages == []
