"""A fingerprint changes with the code that a function uses in its file, and with nothing else."""

import importlib.util
import itertools

import pytest

from distributed_consistent_cache._keys.fingerprints import fingerprint_of

SOURCE = '''
import functools
from math import floor

RATE = 16
FEES = {"eu": 1}
FEES.update(us=2)
UNUSED = 1
if floor(1.5) == 1:
    SCALE = 100

def memoize(**options):
    return lambda function: function

def configure():
    global BONUS
    BONUS = 5

@functools.singledispatch
def rounded(amount):
    return floor(amount)

@rounded.register(str)
def _(amount):
    return 70

class Base:
    def __init__(self):
        self.discount = 3

    def net(self):
        return 80 - self.discount

class Shop(Base):
    @memoize(ttl=60)
    def gross(self, count=1):
        """The price."""
        fees = sum(FEES for FEES in FEES.values())
        return f"{rounded(super().net() * count * RATE / SCALE) + fees + BONUS + self.extra():>{count}} EUR"

    def extra(self):
        return 0

    def other(self):
        return "other"

class Outlet(Shop):
    def extra(self):
        return -9

def report():
    return Shop().gross()

def define():
    return DEFINED(Shop.gross)

RESULT = define()
'''
INDIRECT = """
RULES = {}
calls = []

def rule(function):
    RULES[function.__name__] = function

@rule
def sale(price):
    return price - 11

def add_rules():
    RULES.update(coupon=lambda price: price - 12)

add_rules()

class Order:
    def net(self):
        return self.count() * 13

    def count(self):
        return 14

    def label(self):
        return "order"

class Basket:
    def total(self):
        return len(self)

    def __len__(self):
        return 15

def unrelated():
    calls.append("unrelated")

unrelated()

def price(order, basket):
    calls.append(order)
    return [each(order.net() + basket.total()) for each in RULES.values()]

RESULT = DEFINED(price)
"""
EDITS = {
    "body": ("* count *", "/ count *"),
    "default": ("count=1", "count=2"),
    "constant": ("RATE = 16", "RATE = 19"),
    "type of a constant": ("RATE = 16", "RATE = 16.0"),
    "filled constant": ("us=2", "us=3"),
    "condition": ("== 1:", "<= 1:"),
    "import": ("import floor", "import ceil as floor"),
    "assigned global": ("BONUS = 5", "BONUS = 6"),
    "helper": ("floor(amount)", "floor(-amount)"),
    "registered helper": ("return 70", "return 71"),
    "base class": ("80 -", "81 -"),
    "attribute": ("discount = 3", "discount = 4"),
    "subclass": ("-9", "-8"),
}
NO_EDITS = {
    "comment": ("RATE = 16", "RATE = 16  # percent"),
    "moved lines": ("import functools", "\n\n\nimport functools"),
    "docstring": ("The price.", "The gross price."),
    "quotes": ('{"eu": 1}', "{'eu': 1,}"),
    "memoize line": ("ttl=60", "ttl=600"),
    "unused constant": ("UNUSED = 1", "UNUSED = 2"),
    "other import": ("import floor", "import ceil, floor"),
    "other method": ('"other"', '"another"'),
    "caller": ("Shop().gross()", "Shop().gross(2)"),
}


@pytest.fixture
def load(tmp_path):
    numbers = itertools.count()

    def load(source, defined=fingerprint_of):
        path = tmp_path / f"shop{next(numbers)}.py"
        path.write_text(source)
        spec = importlib.util.spec_from_file_location("shop", path)
        module = importlib.util.module_from_spec(spec)
        module.DEFINED = defined
        spec.loader.exec_module(module)
        return module

    return load


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_edit_to_used_code_changes_the_fingerprint(load, edit):
    assert load(SOURCE.replace(*edit)).RESULT != load(SOURCE).RESULT


@pytest.mark.parametrize("edit", NO_EDITS.values(), ids=NO_EDITS)
def test_other_edit_keeps_the_fingerprint(load, edit):
    assert edit[0] in SOURCE
    assert load(SOURCE.replace(*edit)).RESULT == load(SOURCE).RESULT


@pytest.mark.parametrize("number", ["11", "12", "13", "14", "15"])
def test_edit_to_a_registered_function_or_a_method_of_an_argument_changes_the_fingerprint(load, number):
    assert load(INDIRECT.replace(number, "99")).RESULT != load(INDIRECT).RESULT


@pytest.mark.parametrize("text", ['"order"', '"unrelated"'])
def test_edit_to_an_unused_method_or_another_writer_of_a_log_keeps_the_fingerprint(load, text):
    assert load(INDIRECT.replace(text, '"edited"')).RESULT == load(INDIRECT).RESULT


def test_fingerprint_is_the_same_in_every_python_and_release(load):
    assert load(SOURCE).RESULT == 248891151056858


def test_old_code_does_not_get_the_fingerprint_of_its_replaced_file(load, tmp_path):
    old = load(SOURCE, defined=id)
    edited = SOURCE.replace(*EDITS["body"])
    (tmp_path / "shop0.py").write_text(edited)
    assert fingerprint_of(old.Shop.gross) != load(edited).RESULT
