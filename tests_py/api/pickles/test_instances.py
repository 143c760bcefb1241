"""Instances are read natively, with the results, errors and side effects of pickle."""

import builtins
import dataclasses
import datetime
import gc
import pickle
import sys
import threading
import types
import uuid
from unittest import mock

import pytest

from distributed_consistent_cache import Cache, SerializationError
from support.programs import RunProgram

calls = []


@dataclasses.dataclass
class User:
    name: str
    tags: object = None


@dataclasses.dataclass
class Admin(User):
    level: int = 1


@dataclasses.dataclass(frozen=True)
class Frozen:
    name: str
    tags: object = None


@dataclasses.dataclass(slots=True)
class Slotted:
    name: str
    tags: object = None


@dataclasses.dataclass(frozen=True, slots=True)
class FrozenSlotted:
    name: str
    tags: object = None


@dataclasses.dataclass
class Empty:
    pass


class Outer:
    @dataclasses.dataclass
    class Inner:
        name: str
        tags: object = None


@pytest.fixture
def cache():
    calls.clear()
    with Cache(1, gossip_interval=None) as cache:
        yield cache


@pytest.fixture
def module(monkeypatch):
    """A module with the classes `Row` and `SlottedRow`, which a test may change."""
    module = types.ModuleType("changing_classes")
    module.Row = type("Row", (), {"__module__": module.__name__})
    module.SlottedRow = type("SlottedRow", (), {"__module__": module.__name__, "__slots__": ("name",)})
    monkeypatch.setitem(sys.modules, module.__name__, module)
    return module


def named(cls):
    instance = cls()
    instance.name = "Ada"
    return instance


def through(cache, value):
    cache.put("key", value)
    return cache.get_value("key")


@pytest.mark.parametrize("cls", [User, Admin, Frozen, Slotted, FrozenSlotted, Outer.Inner])
def test_instances_equal_the_originals_and_keep_their_sharing(cache, cls):
    tags = ["a"]
    first = cls("Ada", tags)
    value = [first, cls("Bob", tags), first, {"at": datetime.date(2026, 1, 2)}]

    found = through(cache, value)
    assert found == value
    assert found[0] is found[2]
    assert found[0].tags is found[1].tags
    assert through(cache, first) == first
    assert cache.get_value("key") is not cache.get_value("key")


@pytest.mark.parametrize("cls", [User, Slotted])
def test_instance_can_refer_to_itself(cache, cls):
    value = cls("Ada")
    value.tags = [value]
    found = through(cache, value)
    assert found.tags[0] is found


@pytest.mark.parametrize("after", [[{"a": 1}], [{}], [None, {"a": 1, "b": 2}], [None, {}]], ids=repr)
def test_dict_after_an_instance_without_state_is_not_its_state(cache, after):
    for value in ([Empty(), *after], (Empty(), *after)):
        found = through(cache, value)
        assert found == value
        assert vars(found[0]) == {}


def test_state_dict_that_is_also_a_value_is_a_copy_as_in_pickle(cache):
    user = User("Ada")
    for value in ([user, vars(user)], [vars(user), user]):
        found = through(cache, value)
        assert found == value
        assert not any(vars(one) is other for one in found for other in found if isinstance(one, User))


def test_attribute_names_are_interned(cache):
    for _ in range(2):
        assert all(name is sys.intern(name[:1] + name[1:]) for name in vars(through(cache, [User("Ada")])[0]))


def test_redefined_class_is_used_at_once(cache, module):
    old = module.Row
    assert type(through(cache, [named(old)])[0]) is old

    module.Row = type("Row", (), {})
    assert type(cache.get_value("key")[0]) is module.Row

    del module.Row
    with pytest.raises(SerializationError):
        cache.get_value("key")


def test_replaced_date_class_is_used_at_once(cache):
    class FakeDate(datetime.date):
        pass

    through(cache, {"at": datetime.date(2026, 1, 2)})
    with mock.patch.object(datetime, "date", FakeDate):
        assert type(cache.get_value("key")["at"]) is FakeDate


def record(result=lambda *_: None):
    def hook(*arguments):
        calls.append(len(arguments))
        return result(*arguments)

    return hook


def missing(_, name):
    raise AttributeError(name)


HOOKS = {
    "__setstate__": record(),
    "__new__": staticmethod(record(object.__new__)),
    "__del__": record(),
    "__getattr__": record(missing),
    "__getattribute__": record(object.__getattribute__),
    "__setattr__": record(object.__setattr__),
    "__hash__": record(lambda _: 1),
    "__init__": record(),
    "name": property(None, record()),
}


@pytest.mark.parametrize("hook", HOOKS)
@pytest.mark.parametrize("class_name", ["Row", "SlottedRow"])
@pytest.mark.parametrize("last", [None, uuid.UUID(int=1), range(2)], ids=["plain", "UUID", "range"])
def test_hook_that_is_added_later_runs_as_often_as_in_pickle(cache, module, class_name, hook, last):
    cls = getattr(module, class_name)
    value = [named(cls), {named(cls): 1} if hook == "__hash__" else None, last]
    pickled = pickle.dumps(value, 5)
    through(cache, value)
    del value
    setattr(cls, hook, HOOKS[hook])

    pickle.loads(pickled)
    expected = calls[:]
    calls.clear()
    cache.get_value("key")
    assert calls == expected


@dataclasses.dataclass
class Counted:
    name: str

    def __setstate__(self, state):
        calls.append(state["name"])
        vars(self).update(state)


class WithKeywords(int):
    def __new__(cls, *, number):
        return super().__new__(cls, number)

    def __getnewargs_ex__(self):
        return (), {"number": int(self)}


def test_pickle_continues_at_a_rare_opcode_without_repeating_a_hook(cache):
    first, shared = User("Ada", ["a"]), ["shared"]
    value = [
        first,
        Counted("before"),
        shared,
        User("Bob", (shared, WithKeywords(number=7), vars(first))),
        Counted("after"),
    ]

    found = through(cache, value)
    assert found == value
    assert found[2] is found[3].tags[0]
    assert found[3].tags[2]["tags"] is found[0].tags
    assert calls == ["before", "after"]


def test_hook_that_raises_runs_once_and_is_the_cause(cache):
    cache.put("key", [Counted("first"), Counted("second")])
    with mock.patch.object(Counted, "__setstate__", side_effect=KeyError("name")) as hook:
        with pytest.raises(SerializationError) as caught:
            cache.get("key")
        assert hook.call_count == 1
    assert repr(caught.value.__cause__) == "KeyError('name')"


def test_ordinary_objects_need_no_unpickler(run_program: RunProgram):
    program = """
        import collections, dataclasses, decimal, enum, fractions, pathlib, pickle, uuid
        from distributed_consistent_cache import Cache

        Status = enum.Enum("Status", "OPEN PAID")
        Point = collections.namedtuple("Point", "x y")
        Order = dataclasses.make_dataclass("Order", ["status"], frozen=True, slots=True)
        Order.__module__ = __name__
        value = [
            uuid.UUID(int=7 << 100), {Status.OPEN: Order(Status.PAID)}, Point(1, 2), {"after": 1, "a": "tuple"},
            collections.OrderedDict(a=1, b=2), collections.defaultdict(list, a=[1]), collections.deque([1, 2]),
            collections.Counter("abb"), pathlib.PurePosixPath("a/b"), fractions.Fraction(1, 3), {decimal.Decimal(1)},
            range(3),
        ]

        pickle.loads = None
        cache = Cache(1)
        cache.put("key", value)
        print(cache.get_value("key") == value)
    """
    assert run_program(program) == "True\n"


def test_truncated_pickle_gives_the_error_of_pickle(run_program: RunProgram):
    run_program("""
        from support.raw_pickles import get_of
        import pickle, uuid
        from distributed_consistent_cache import Cache, SerializationError

        def error_of(read, *args):
            try:
                read(*args)
            except SerializationError as error:
                return repr(error.__cause__)
            except Exception as error:
                return repr(error)

        cache = Cache()
        framed = pickle.dumps([uuid.UUID(int=7), b"", "", b"text"], 5)
        for whole in (framed, framed[:2] + framed[11:]):
            for end in range(3, len(whole)):
                assert error_of(get_of, cache, whole[:end]) == error_of(pickle.loads, whole[:end]), whole[:end]
    """)


def test_plain_decoding_refuses_an_instance():
    with Cache(1, decode="plain") as cache:
        for value in (User("Ada"), [Slotted("Ada")], {"empty": Empty()}):
            with pytest.raises(SerializationError, match=f"it would import {__name__}"):
                through(cache, value)


def test_replaced_import_function_is_called(cache):
    through(cache, [User("Ada")])
    original = builtins.__import__

    def restricted(name, *arguments, **options):
        if name == __name__:
            raise ImportError(name)
        return original(name, *arguments, **options)

    with mock.patch.object(builtins, "__import__", restricted), pytest.raises(SerializationError):
        cache.get_value("key")


def test_read_waits_for_a_module_that_is_being_imported(cache, tmp_path, monkeypatch):
    name = "half_imported"
    gate = types.SimpleNamespace(reached=threading.Event(), opened=threading.Event())
    monkeypatch.setitem(sys.modules, "import_gate", gate)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / f"{name}.py").write_text(
        "import import_gate\n"
        "class Row: is_final = False\n"
        "import_gate.reached.set()\n"
        "import_gate.opened.wait(60)\n"
        "class Row: is_final = True\n"
    )

    with monkeypatch.context() as patch:
        stand_in = types.ModuleType(name)
        stand_in.Row = type("Row", (), {"__module__": name})
        patch.setitem(sys.modules, name, stand_in)
        cache.put("key", [stand_in.Row()])

    importer = threading.Thread(target=__import__, args=(name,))
    importer.start()
    assert gate.reached.wait(60)

    opener = threading.Timer(0.05, gate.opened.set)
    opener.start()
    assert cache.get_value("key")[0].is_final
    importer.join()
    opener.join()
    del sys.modules[name]


def test_nested_class_that_is_gone_gives_the_error_of_pickle(cache, monkeypatch):
    value = Outer.Inner("Ada")
    pickled = pickle.dumps(value)
    cache.put("key", value)
    monkeypatch.delattr(Outer, "Inner")

    with pytest.raises(AttributeError) as expected:
        pickle.loads(pickled)
    with pytest.raises(SerializationError) as raised:
        cache.get("key")
    assert repr(raised.value.__cause__) == repr(expected.value)


def test_audit_hook_can_refuse_a_class(run_program: RunProgram):
    program = """
        import sys
        from distributed_consistent_cache import Cache, SerializationError

        class Row:
            pass

        def refuse(event, arguments):
            if event == "pickle.find_class":
                raise ValueError(*arguments)

        cache = Cache(1)
        cache.put("key", [Row()])
        sys.addaudithook(refuse)
        try:
            cache.get("key")
        except SerializationError as error:
            print(repr(error.__cause__))
    """
    assert run_program(program) == "ValueError('__main__', 'Row')\n"


def test_reading_instances_leaks_nothing(cache):
    values = [User("Ada", [1.5]), [Slotted("Ada"), Slotted("Bob")], [User("Ada"), uuid.UUID(int=1)]]
    cache.put_many({str(index): value for index, value in enumerate(values)})

    def read():
        for _ in range(500):
            for index in range(len(values)):
                cache.get(str(index))
        gc.collect()
        return sys.getallocatedblocks()

    read()
    assert abs(read() - read()) < 100


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_random_values_are_written_and_read_as_by_pickle(seed, run_program: RunProgram):
    output = run_program(f"""
        import os
        from support import fuzz_values
        os.environ.update(SEED="{seed}", COUNT="3000")
        fuzz_values.main()
    """)
    assert output.startswith("agreed"), output
