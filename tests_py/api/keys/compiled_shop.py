"""Functions that `test_compiled.py` compiles. Each line costs compiler time."""

import functools


def greeter(tenant):
    def report(year):
        return tenant, year

    return report


def renamed(tenant):
    report = greeter(tenant)
    report.__qualname__ = "report"
    return report


def async_greeter(tenant, pause):
    async def report(year):
        await pause(0)
        return tenant, year

    return report


def lambdas():
    return lambda year: ("north", year), lambda year: ("south", year)


def labelled(tenant, function):
    return functools.wraps(function)(lambda year: (tenant, function(year)))


def same(year):
    return year


def loader(tenant, thread_id):
    return lambda: (tenant, thread_id())


class Tenant(str):
    __slots__ = ()

    def report(self, year):
        return str(self), year


def shop_class(memoize):
    class Shop:
        @classmethod
        @memoize
        def find(cls, year):
            return year

    return Shop
