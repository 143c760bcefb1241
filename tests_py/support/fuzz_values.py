"""Random values through a cache with default settings, against pickle as oracle. Run as a program: SEED=1 COUNT=10000.

    value         -> put: the bytes are those of pickle.dumps
    those bytes   -> get: what pickle.loads gives, sharing included, after the same calls of user code
    mutated bytes -> get: the same, or the error that pickle.loads raises

Pickle may look up nothing but the plain classes and those that this module uses.
"""

import collections
import dataclasses
import enum
import os
import pickle
import pickletools
import random
import sys
import uuid
from collections.abc import Callable
from typing import Any

from distributed_consistent_cache import Cache, SerializationError
from support.fuzz_plain_pickles import ATOMS, PLAIN, mutated, text
from support.raw_pickles import Bytes, get_of, is_same_write

# The calls of user code during one read.
calls: list[str] = []


class Plain:
    pass


class Slotted:
    __slots__ = ("a", "b", "c")


class Mixed(Slotted):
    pass


@dataclasses.dataclass(frozen=True, eq=False)
class Frozen:
    a: Any = None


class WithSetState:
    def __setstate__(self, state: Any) -> None:
        calls.append("__setstate__")
        self.state = state


class WithNew:
    def __new__(cls) -> "WithNew":  # noqa: PYI034 - it has no subclass
        calls.append("__new__")
        return super().__new__(cls)


class WithSetAttr:
    __slots__ = ("a", "b", "c")

    def __setattr__(self, name: str, value: Any) -> None:
        calls.append("__setattr__")
        super().__setattr__(name, value)


class WithHash:
    def __hash__(self) -> int:
        calls.append("__hash__")
        return 1


class WithGetAttr:
    def __getattr__(self, name: str) -> Any:
        calls.append(f"__getattr__ {name}")
        raise AttributeError(name)


class WithGetAttribute:
    def __getattribute__(self, name: str) -> Any:
        calls.append(f"__getattribute__ {name}")
        return super().__getattribute__(name)


class WithArguments:
    def __new__(cls, *args: Any, **kwargs: Any) -> "WithArguments":  # noqa: PYI034 - it needs no subclass's type
        calls.append(f"__new__ {len(args)} {len(kwargs)}")
        return super().__new__(cls)

    def __getnewargs__(self) -> tuple[Any, ...]:
        return 1, "two"


class WithKeywords(WithArguments):
    def __getnewargs_ex__(self) -> tuple[Any, ...]:
        return (1,), {"second": 2}


class WithReduce:
    def __reduce__(self) -> tuple[Any, ...]:
        return rebuild, (1.5,), vars(self)

    class Nested:
        pass


def rebuild(*args: Any) -> WithReduce:
    calls.append(f"rebuild {len(args)}")
    return WithReduce()


class Extended(list[Any]):
    def extend(self, items: Any) -> None:
        calls.append(f"extend {len(items)}")
        super().extend(items)


class Appended:
    """It is pickled like a list, and has no `extend`."""

    def __reduce__(self) -> tuple[Any, ...]:
        return Appended, (), vars(self) or None, iter([1, "two"])

    def append(self, item: Any) -> None:
        calls.append(f"append {type(item).__name__}")


class Mapping(dict[Any, Any]):
    def __setitem__(self, key: Any, value: Any) -> None:
        calls.append("__setitem__")
        super().__setitem__(key, value)


class Colour(enum.Enum):
    RED = "red"
    GREEN = 2


Pair = collections.namedtuple("Pair", "first second")  # noqa: PYI024 - the untyped form is the common one

CLASSES = (
    *[Plain, Slotted, Frozen] * 4, Mixed, WithSetState, WithNew, WithSetAttr, WithHash, WithGetAttr, WithGetAttribute,
    WithArguments, WithKeywords, WithReduce, WithReduce.Nested, Appended,
)  # fmt: skip
LISTS = (list, list, list, Extended, collections.deque)
DICTS = (dict, dict, dict, Mapping, collections.OrderedDict)
GLOBALS = (*CLASSES, *LISTS[3:], *DICTS[3:], Colour, Pair, rebuild, uuid.UUID)
ALLOWED = PLAIN | {(found.__module__, found.__qualname__) for found in GLOBALS}

ATTRIBUTE_NAMES = "abcdefgh"
CLASS_ATTRIBUTES = {cls: dict(vars(cls)) for cls in CLASSES}

OBJECT_ATOMS: list[Callable[[random.Random], Any]] = [
    lambda rng: rng.choice((*Colour, Plain, rebuild)),
    lambda rng: uuid.UUID(int=rng.getrandbits(128)),
    lambda rng: rng.choice((set, frozenset))((WithHash(), WithHash(), Colour.RED, rng.randrange(9))),
]

# What the native writer takes. Most are new objects, which have one reference.
SIMPLE_ATOMS: list[Callable[[random.Random], Any]] = [
    lambda rng: rng.choice((None, True, False, "", "shared", b"shared", ())),
    lambda rng: rng.getrandbits(rng.randrange(1, 64)) * rng.choice((1, -1)),
    lambda rng: rng.random(),
    lambda rng: "".join(rng.choices("abé€", k=rng.randrange(40))),
    lambda rng: str(rng.random()) * rng.choice((1, 1, 1, 15, 200)),
    lambda rng: rng.randbytes(rng.choice((2, 5, 255, 256))),
]


class Maker:
    """Makes one value. Only some of its objects are kept for reuse, so that the others have one reference."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.atoms = SIMPLE_ATOMS + (ATOMS if rng.random() < 0.3 else [])
        self.kinds = [self.make_list, self.make_dict, self.make_tuple, self.make_rows]
        self.has_objects = rng.random() < 0.6
        if self.has_objects:
            self.atoms += OBJECT_ATOMS
            self.kinds += [self.make_instance] * 4 + [self.make_pair]
        self.reusable: list[Any] = []

    def keep(self, value: Any) -> Any:
        if self.rng.random() < 0.3:
            self.reusable.append(value)
        return value

    def make(self, depth: int) -> Any:
        if self.reusable and self.rng.random() < 0.1:
            return self.rng.choice(self.reusable)
        if depth == 0 or self.rng.random() < 0.4:
            return self.keep(self.rng.choice(self.atoms)(self.rng))
        return self.rng.choice(self.kinds)(depth - 1)

    def make_list(self, depth: int) -> Any:
        items = self.keep(self.rng.choice(LISTS)() if self.has_objects else [])
        items += [self.make(depth) for _ in range(self.rng.randrange(5))]
        return items

    def make_tuple(self, depth: int) -> Any:
        return self.keep(tuple(self.make(depth) for _ in range(self.rng.randrange(6))))

    def make_pair(self, depth: int) -> Any:
        return self.keep(Pair(self.make(depth), self.make(depth)))

    def make_dict(self, depth: int) -> Any:
        items = self.keep(self.rng.choice(DICTS)() if self.has_objects else {})
        for _ in range(self.rng.randrange(5)):
            key = self.rng.choice(SIMPLE_ATOMS)(self.rng)
            if self.has_objects and self.rng.random() < 0.1:
                key = self.rng.choice(((WithHash(),), WithHash(), Colour.RED))
            items[key] = self.make(depth)
        return items

    def make_rows(self, depth: int) -> Any:
        names: list[Any] = [f"column {index}" for index in range(self.rng.randrange(1, 13))]
        if self.has_objects and self.rng.random() < 0.2:
            names.append(WithHash())
        rows = []
        for _ in range(self.rng.choice((2, 3, 20)) if depth > 1 else 2):
            if self.rng.random() < 0.2:
                self.rng.shuffle(names)
            rows.append(self.keep({name: self.make(self.rng.random() < 0.05) for name in names}))
        return rows

    def make_instance(self, depth: int) -> Any:
        instance = self.keep(self.rng.choice(CLASSES)())
        has_dict = hasattr(instance, "__dict__")
        for name in self.rng.sample(ATTRIBUTE_NAMES if has_dict else "abc", self.rng.randrange(4)):
            object.__setattr__(instance, name, self.make(depth))
        if has_dict and self.rng.random() < 0.1:
            self.keep(instance.__dict__)
        return instance


def shape(value: Any) -> list[Any]:
    """Every object of a value with its type, in order. A mutable one that occurs again is its first position."""
    found: list[Any] = []
    positions: dict[int, int] = {}
    alive = []
    pending = [value]
    while pending:
        item = pending.pop()
        if isinstance(item, (*LISTS, dict, tuple, set, bytearray, *CLASSES)) and id(item) in positions:
            found.append(positions[id(item)])
            continue

        positions[id(item)] = len(found)
        alive.append(item)
        if isinstance(item, (*LISTS, tuple)):
            children = list(item)
        elif isinstance(item, dict):
            children = [*item, *item.values()]
        elif isinstance(item, set | frozenset):
            children = sorted(type(key).__name__ for key in item)
        elif isinstance(item, CLASSES):
            children = [getattr(item, name, ...) for name in ("__dict__", *getattr(item, "__slots__", ()))]
        elif isinstance(item, uuid.UUID):
            children = [getattr(item, "int", ...)]
        else:
            found.append((type(item), text(item)))
            continue

        found.append((type(item), len(children)))
        pending += children
    return found


def outcome(read: Callable[[], Any]) -> tuple[Any, list[str]]:
    """The shape of what is read, or the class of its error, and the calls of user code."""
    calls.clear()
    try:
        value = read()
    except Exception as error:  # noqa: BLE001 - a mutated pickle can raise anything
        return type(original(error)), calls[:]
    finally:
        restore_classes()

    during_read = calls[:]
    return shape(value), during_read


def restore_classes() -> None:
    """A mutated pickle can set the attributes of a class."""
    for cls, saved in CLASS_ATTRIBUTES.items():
        for name in ATTRIBUTE_NAMES:
            if name in saved:
                setattr(cls, name, saved[name])
            elif name in vars(cls):
                delattr(cls, name)


def original(error: Exception) -> object:
    """The cache wraps only the errors that concern the value."""
    return error.__cause__ if isinstance(error, SerializationError) else error


def is_cheap(pickled: bytes) -> bool:
    """Pickle allocates whatever a length or a memo index says."""
    try:
        return all(
            not opcode.name.endswith("PUT") or argument < 10_000 for opcode, argument, _ in pickletools.genops(pickled)
        )
    except (ValueError, OverflowError, MemoryError) as error:
        return str(error).endswith((" unknown", "before seeing STOP")) or isinstance(error, UnicodeDecodeError)


def look_up(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "pickle.find_class":
        calls.append(f"find {arguments}")
        if arguments not in ALLOWED:
            raise pickle.UnpicklingError(arguments)


def check(cache: Cache, rng: random.Random) -> str:
    """Check one value, and return what kind of case it was."""
    maker = Maker(rng)
    value = rng.choice(maker.kinds)(3)
    maker.reusable.clear()
    pickled = pickle.dumps(value, 5)

    kind = "as written"
    if rng.random() < 0.5:
        assert is_same_write(value, Bytes(pickled))
    else:
        # Without the frame, whose length would be wrong.
        kind = "mutated"
        pickled = pickled[:2] + mutated(rng, pickled[11:] or b"N")
        if not is_cheap(pickled):
            return "malformed"

    expected = outcome(lambda: pickle.loads(pickled))
    assert outcome(lambda: get_of(cache, pickled)) == expected, pickled[:2000]
    return kind if isinstance(expected[0], list) else "refused"


def main() -> None:
    seed = int(os.environ["SEED"])
    count = int(os.environ["COUNT"])
    cache = Cache(1, node_capacity="64MiB", gossip_interval=None)
    sys.addaudithook(look_up)

    kinds = dict.fromkeys(("as written", "mutated", "refused", "malformed"), 0)
    for number in range(count):
        try:
            kinds[check(cache, random.Random(f"{seed} {number}"))] += 1
        except AssertionError as error:
            raise AssertionError(f"replay: seed {seed}, number {number}") from error

    assert all(part > count // 100 for part in kinds.values()), kinds
    print("agreed", kinds)


if __name__ == "__main__":
    main()
