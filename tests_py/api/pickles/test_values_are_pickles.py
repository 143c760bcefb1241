"""What is stored is a plain protocol 5 pickle, byte for byte what `pickle.dumps(value, 5)` gives."""

import pytest

from support.programs import RunProgram

# `Pickled(value)` has the bytes of `pickle.dumps(value, 5)` however the cache writes `value` itself.
PROGRAM = """
import math, pickle, random, struct
from support.raw_pickles import Bytes, is_same_write

def Pickled(value):
    return Bytes(pickle.dumps(value, 5))

def check(value):
    assert is_same_write(value, Pickled(value)), repr(value)[:100]
"""

VALUES = {
    "the method can tell": """
        for one, other in [(1, 2), (1, 1.0), (1, True), ("a", b"a"), (0.0, -0.0), ("a" * 65536, "a" * 65535 + "b")]:
            assert not is_same_write(one, Pickled(other)), (one, other)
        check([1, "a"])
    """,
    "None and bool": """
        for value in (None, True, False):
            check(value)
    """,
    "int": """
        for bits in [*range(70), 127, 128, 2040, 2041]:
            for near in range(-2, 3):
                check(2 ** bits + near)
                check(-(2 ** bits) + near)
        rng = random.Random(1)
        for _ in range(2000):
            check(rng.getrandbits(rng.randrange(1, 80)) * rng.choice((1, -1)))
    """,
    "text that is not UTF-8 is an error, and not replaced": r"""
        from distributed_consistent_cache import Cache, SerializationError
        from support.raw_pickles import get_of

        cache = Cache(1)
        for text in "\ufffd", "a\ufffd" * 300, "\ufffd\ud800":
            assert get_of(cache, pickle.dumps(text, 5)) == text
        for text in "a#", "\xe9#" * 300:
            try:
                raise AssertionError(get_of(cache, pickle.dumps(text, 5).replace(b"#", b"\xff")))
            except SerializationError:
                pass
    """,
    "float": """
        for value in (0.0, -0.0, 1.5, math.inf, -math.inf, math.nan, 5e-324, 1e308):
            check(value)
        rng = random.Random(2)
        for _ in range(2000):
            check(struct.unpack("<d", rng.randbytes(8))[0])
    """,
    "str": """
        for length in [*range(300), *range(65500, 65560), 16 * 1024 - 5, 16 * 1024, 131072, 2 ** 20]:
            for letter in "a", "\\u00e9", "\\u20ac", "\\U0001f980":
                check(letter * length)
                check(letter * (length // len(letter.encode())))
        for text in ("\\ud800", "a\\udfff", "\\ud800" * 70000):
            check(text)
    """,
    "bytes": """
        for length in [*range(300), *range(65500, 65560), 16 * 1024 - 5, 16 * 1024, 131072, 2 ** 20]:
            check(random.Random(length).randbytes(length))
    """,
    "bytearray": """
        for length in [*range(300), *range(65500, 65560), 16 * 1024, 131072, 2 ** 20]:
            check(bytearray(random.Random(length).randbytes(length)))
    """,
    "small records": """
        class Text(str):
            pass

        class Dict(dict):
            pass

        shared, row, box, book = "shared", ("row", 1), [], {}
        box.append(box)
        book["self"] = book
        inner = []
        ring = (inner,)
        inner.append(ring)
        deep = []
        for _ in range(9):
            deep = [deep]
            check(deep)
        for value in (
            [], {}, (), [[]], [()], ((),), [None], (None,), {1: 2}, {"a": shared, "b": shared, shared: b""},
            [row, row, (row, row)],
            box, book, ring, inner, [inner, ring], [box, book, box],
            {None: True, 1.5: -1, (): ((),), b"b": chr(0xd800)},
            [Text("text")], {"a": Dict()}, Dict(a=1), [{1}], [True, 2 ** 70], ["x" * 1024] * 2, ["x" * 1025],
            [b"y" * 300, "é" * 300],
            [str(n) + "z" * 1000 for n in range(60)], {"n": (1, 2, 3), "m": (1, 2, 3, 4), "k": (1,), "j": (1, 2)},
        ):
            check(value)
        for length in range(70):
            check([1] * length)
            check((1,) * length)
            check([str(n) for n in range(length)])
            check({n: n for n in range(length)})
            check([[] for n in range(length)])
        rng = random.Random(4)

        def made(depth, met):
            kind = rng.randrange(12)
            if kind < 3 and met:
                return rng.choice(met)
            if kind < 8 or depth == 0:
                length = rng.randrange(300)
                atom = rng.choice((None, True, 7, -70000, 2.5, "text", "t" * length, b"b" * length, 2 ** 40))
            elif kind < 9:
                atom = tuple(made(depth - 1, met) for _ in range(rng.randrange(6)))
            elif kind < 10:
                atom = []
                met.append(atom)
                atom.extend(made(depth - 1, met) for _ in range(rng.randrange(6)))
            else:
                atom = {}
                met.append(atom)
                for n in range(rng.randrange(6)):
                    atom[rng.choice(("name", "key", n))] = made(depth - 1, met)
            met.append(atom)
            return atom

        for _ in range(3000):
            check([made(4, [])])
    """,
    "rows": """
        def row(n):
            return {"id": n, "name": f"user {n}", "kind": "user", "tags": [f"tag {n}"], "at": (n, n / 7)}

        # Around the sizes of pickle's batches, of its one-byte memo indexes and of its frames.
        for length in (17, 50, 255, 256, 257, 999, 1000, 1001, 2000, 2001, 5000):
            rows = [row(n) for n in range(length)]
            check(rows)
            check(rows + rows)
            check({f"row {n}": row(n) for n in range(length)})
            check({"rows": rows, "last": range(3)})
            check([*rows, range(3), *rows])
        for length in range(65500, 65545):
            check(["x" * length, None])
            check([b"x" * length, [], "y" * length])
            check({"x" * length: ()})

        # The dicts of instances share one reference to each key.
        class Row:
            pass

        rows = [Row(), Row()]
        for one in rows:
            setattr(one, "".join(["made ", "at run time"]), 1)
        check([vars(one) for one in rows])

        def ring():
            outer = ([[]],)
            outer[0][0].append(outer)
            return outer

        check(ring())
        check([ring()])
    """,
    "what pickle writes": """
        rng = random.Random(3)
        for value in (
            [], {}, (1,), {"key": [1, 2.5, None, {"a"}]}, 2 ** 9000, {"text": "x" * 70000, "bytes": b"y" * 70000},
            [rng.random() for _ in range(30000)], [bytes(70000), bytearray(70000)] * 3,
            {str(n): n for n in range(20000)},
        ):
            for _ in range(3):
                check(value)
        # Whose buffers are too small to be kept beside.
        import array
        check([pickle.PickleBuffer(bytes(100)), array.array("d", [1.5]), pickle.PickleBuffer(bytearray(16 * 1024 - 1))])
    """,
    "many": """
        for value in (bytes(188), b"z" * 300, bytes(70000), "t" * 188, "t" * 70000, bytearray(300),
                      "text", b"bytes", 7, 1.5, None, True, "\\u00e9" * 70000, bytes(66000)):
            put_many = lambda cache, key, value, timestamp: cache.put_many([(key, value)] * 3, timestamp)
            assert is_same_write(value, Pickled(value), put_many), repr(value)[:100]
    """,
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", VALUES)
def test_a_value_is_stored_as_pickle_writes_it(kind: str, run_program: RunProgram) -> None:
    lines = [line[8:] for line in VALUES[kind].splitlines()]
    assert run_program(PROGRAM + "\n".join(lines)) == ""
