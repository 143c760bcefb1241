"""With decode="plain" bytes that no pickler wrote are read as pickle reads them, or refused, at a cost they justify."""

import pytest

from support.programs import RunProgram

pytestmark = pytest.mark.slow


def test_a_class_that_stands_in_for_a_plain_one_is_not_used(run_program: RunProgram) -> None:
    program = """
        import datetime
        from distributed_consistent_cache import Cache, SerializationError

        class Fake(datetime.date):
            pass

        real, value = datetime.date, datetime.date(2026, 1, 2)
        Fake.__module__, Fake.__qualname__ = "tests", "Fake"
        cache = Cache(1, decode="plain")
        cache.put("key", value)
        datetime.date = Fake
        try:
            cache.get("key")
        except SerializationError as error:
            print("refused")
        datetime.date = real
        print(cache.get("key")[0] == value)
    """
    assert run_program(program) == "refused\nTrue\n"


HOSTILE = """
    import resource, time
    from support.raw_pickles import get_of, Cache
    from distributed_consistent_cache import SerializationError

    cache = Cache(1, node_capacity="64MiB", gossip_interval=None, decode="plain")
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    started = time.process_time()
    try:
        value = get_of(cache, {pickled})
        print("read", type(value).__name__)
    except SerializationError as error:
        print("refused")
    del cache
    grown = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) // 1024
    assert grown < 200, grown
    assert time.process_time() - started < 20
"""


def chain(first: int, end: int) -> bytes:
    """Each frozenset has two tuples with the frozenset before it, which is memoized under these numbers."""
    words = (b"\x94(h%cK\x01\x86h%cK\x02\x86\x91" % (number, number) for number in range(first, end))
    return b"(K\x01\x91" + b"".join(words)


LENGTHS = "b'\\xff' * 7 + b'\\x7f' + b'a.'"


@pytest.mark.parametrize(
    ("pickled", "outcome"),
    [
        # Deep, and dropped again.
        ("b']' * 100_000 + b'a' * 99_999 + b'.'", "read list"),
        ("b')' + b'\\x85' * 200_000 + b'.'", "read tuple"),
        ("b'}' * 50_000 + b'N' + b'.'", "refused"),
        ("b'(' * 500_000 + b'.'", "refused"),
        # Hashed by recursion.
        ("b'}' + b')' + b'\\x85' * 500_000 + b'Ns.'", "refused"),
        ("b'\\x8f(' + b')' + b'\\x85' * 500_000 + b'\\x90.'", "refused"),
        # Each twice what was before it, hashed.
        ("b'}' + b'K\\x01' + b'2\\x86' * 64 + b'Ns.'", "refused"),
        ("b'(K\\x01' + b'2\\x86' * 64 + b'\\x91.'", "refused"),
        # Equal frozensets of tuples, each twice what was before it, compared item by item.
        (f"b'(' + {chain(0, 40)!r} + {chain(40, 80)!r} + b'\\x91.'", "refused"),
        # The same, not hashed: references take no memory.
        ("b'K\\x01' + b'2\\x86' * 64 + b'.'", "read tuple"),
        # A long integer, hashed again and again.
        ("b'\\x8f\\x8b\\0\\0\\x10\\0' + b'\\x7f' * 2**20 + b'\\x94(' + b'h\\0' * 200_000 + b'\\x90.'", "refused"),
        # Lengths and indexes that the bytes do not have.
        ("b'\\x8e' + " + LENGTHS, "refused"),
        ("b'\\x8d' + " + LENGTHS, "refused"),
        ("b'\\x96' + " + LENGTHS, "refused"),
        ("b'\\x8b\\xff\\xff\\xff\\x7fa.'", "refused"),
        ("b'Nr\\xff\\xff\\xff\\x7f.'", "refused"),
        ("b'Nj\\xff\\xff\\xff\\x7f.'", "refused"),
        # Classes, called with what pickle does not write for them.
        ("b'cdatetime\\ndatetime\\n(K\\x01K\\x01K\\x01tR.'", "refused"),
        ("b'cdatetime\\ndate\\nC\\x04\\x07\\xe8\\x02\\x1e\\x85R.'", "refused"),
        ("b'cdatetime\\ntime\\nC\\x06\\x18\\0\\0\\0\\0\\0\\x85R.'", "refused"),
        ("b'cdecimal\\nDecimal\\nX\\x88\\x13\\0\\0' + b'1' * 5000 + b'\\x85R.'", "refused"),
        ("b'cdatetime\\ntimezone\\ncdatetime\\ntimedelta\\n(K\\x02K\\x00K\\x00tR\\x85R.'", "refused"),
        # What is beside a pickle, and is not there.
        ("b'\\0\\0\\xff\\xff\\xff\\xff' + b'\\xff' * 60", "refused"),
        ("b'\\0\\1\\1\\0\\0\\0' + bytes(100)", "refused"),
        ("b'\\0'", "refused"),
    ],
)  # fmt: skip
def test_cost_of_hostile_bytes_is_bounded_by_their_length(pickled: str, outcome: str, run_program: RunProgram) -> None:
    program = HOSTILE.format(pickled=pickled)
    assert run_program(program) == outcome + "\n"


@pytest.mark.parametrize("seed", [1, 2])
def test_generated_pickles_decode_as_with_pickle_or_are_rejected(seed: int, run_program: RunProgram) -> None:
    output = run_program(f"""
        import os, runpy
        os.environ.update(SEED="{seed}", COUNT="10000")
        runpy.run_module("support.fuzz_plain_pickles", run_name="__main__")
    """)
    assert output.startswith("accepted"), output
