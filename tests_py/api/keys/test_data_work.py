"""Polars arguments, IPython's autoreload, and the errors for Trio and for functions that are sent by value."""

import pickle
from decimal import Decimal

import pytest

from distributed_consistent_cache import AsyncCache, Cache


def test_polars_frames_have_one_key_only_if_they_are_equal():
    pl = pytest.importorskip("polars")
    key_for = Cache(nodes=1).memoize(lambda data: None).key_for

    def columns():
        plain = [[1, 2], [2, 1], [1, None], [1.0, None], [1.0, float("nan")], ["a", "b"], ["ab", ""], [b"a", b"b"]]
        nested = [[[1], [2]], [[1, 2], []], [[1, 2], None], [[], []], [{"a": None}, {"a": 1}], [None, {"a": 1}]]
        yield from map(pl.Series, [*plain, *nested, [], [None], [True], [Decimal(1)], [Decimal(2)]])
        yield pl.Series("name", [1, 2])
        for number in (1, 2):
            for dtype in (pl.Int8, pl.Date, pl.Time, pl.Duration("ns"), pl.Datetime("ns"), pl.Datetime("ns", "UTC")):
                yield pl.Series([number]).cast(dtype)
            for dtype in (pl.List(pl.Datetime("ns")), pl.Array(pl.Int64, 1)):
                yield pl.Series([[number]]).cast(dtype)
            for dtype in (pl.Categorical, pl.Enum(["1", "2"]), pl.Enum(["2", "1"])):
                yield pl.Series([str(number)], dtype=dtype)
            yield pl.int_range(100_000, eager=True) == 77_777 + number

    keys = [key_for(column.to_frame()) for column in columns()]
    assert len(set(keys)) == len(keys)
    assert keys == [key_for(pl.concat([column[:1], column[1:]], rechunk=False).to_frame()) for column in columns()]
    with pytest.raises(TypeError, match="collect"):
        key_for(pl.LazyFrame())


def test_polars_nulls_and_nanoseconds_count_at_every_depth():
    pl = pytest.importorskip("polars")
    key_for = Cache(nodes=1).memoize(lambda data: None).key_for
    time = pl.Datetime("ns")

    lists = [[[], [1]], [None, [1]], [[None], [1]], [[1], []], [[1], None]]
    columns = [pl.Series(rows) for rows in lists]
    columns += [pl.Series([rows]) for rows in lists]
    columns += [pl.Series(rows).to_frame("a").to_struct() for rows in lists]
    columns += [pl.Series(rows, dtype=pl.Array(pl.Int64, 1)) for rows in ([None, [1]], [[None], [1]], [[0], [1]])]

    for number in (1, 2) if hasattr(pl, "Map") else ():
        for pair in ({"key": 0, "value": number}, {"key": number, "value": 0}):
            pairs = pl.Series([[pair]]).cast(pl.List(pl.Struct({"key": time, "value": time})))
            columns += [pairs.cast(pl.Map(time, time)), pairs.cast(pl.Map(time, time)).implode()]
        columns.append(pl.Series([number]).cast(time).ext.to(pl.Extension("shop.time", time)))

    assert len({key_for(column) for column in columns}) == len(columns)


def test_polars_before_1_0_is_refused(monkeypatch):
    pl = pytest.importorskip("polars")
    monkeypatch.setattr(pl, "__version__", "0.20.31")

    with pytest.raises(TypeError, match=r"upgrade to 1\.0"):
        Cache(nodes=1).memoize(lambda data: None).key_for(pl.DataFrame({"a": [1]}))


MODULE = """
from common import cache
{header}
@cache.memoize(ttl=60, version={version})
def scale(n, factor={factor}):
    return n * factor

@cache.memoize(ttl=60, version={version})
async def awaited(n):
    return n * {factor}

class Study:
    @cache.memoize(ttl=60, version={version})
    def scale(self, n):
        return n * {factor}
"""


@pytest.mark.slow
def test_autoreload_runs_the_edited_function(run_program, tmp_path):
    pytest.importorskip("IPython")
    (tmp_path / "common.py").write_text("from distributed_consistent_cache import Cache\ncache = Cache(nodes=1)")
    printed = run_program(f"""
        import os, pathlib, sys, time
        os.environ["IPYTHONDIR"] = folder = {str(tmp_path)!r}
        sys.path.insert(0, folder)
        from IPython.core.interactiveshell import InteractiveShell

        def edit(factor, version, header=""):
            path = pathlib.Path(folder, "study.py")
            path.write_text({MODULE!r}.format(**locals()))
            os.utime(path, (time.time() + 5 * factor,) * 2)

        edit(1, 1)
        run = InteractiveShell.instance().run_cell
        run("%load_ext autoreload\\n%autoreload 2")
        run("import asyncio; from study import scale, awaited, Study; study = Study()")
        show = "print(scale({{0}}), study.scale({{0}}), asyncio.run(awaited({{0}})), scale.key_for({{0}}))".format
        run(show(1))
        edit(2, 2)
        run(show(1))
        edit(3, 2)
        run(show(2))
        # A new statement makes IPython reload the whole module.
        edit(4, 3, "for _ in ():\\n    pass")
        run(show(1))
        run("print(scale.peek(1), scale.cache_info().misses, scale.invalidate(1))")
    """)
    assert printed.splitlines() == [
        "1 1 1 study.scale@1(1, 1)",
        "2 2 2 study.scale@2(1, 2)",
        "6 6 6 study.scale@2(2, 3)",
        "4 4 4 study.scale@3(1, 4)",
        "4 1 True",
    ]


def test_error_under_trio_names_asyncio(connect, start_server):
    trio = pytest.importorskip("trio")

    async def load():
        return 1

    for cache in (Cache(nodes=1), connect(start_server().url)):
        for call in (cache.memoize(load), AsyncCache(cache).close):
            with pytest.raises(RuntimeError, match=r"supports asyncio.*not Trio"):
                trio.run(call)


def test_function_that_a_worker_cannot_import_says_so(run_program):
    with pytest.raises(pickle.PicklingError, match="module that the worker can import"):
        pickle.dumps(Cache(nodes=1).memoize(lambda: 1))

    sent = run_program("""
        import pickle
        from distributed_consistent_cache import Cache

        @Cache(nodes=1).memoize
        def of_script():
            pass

        assert pickle.loads(pickle.dumps(of_script)) is of_script
        print(pickle.dumps(of_script).hex())
    """)
    with pytest.raises(pickle.UnpicklingError, match="module that the worker can import"):
        pickle.loads(bytes.fromhex(sent))


def test_extension_arrays_of_pandas_have_one_key_only_if_they_are_equal():
    pd = pytest.importorskip("pandas")
    key_for = Cache(nodes=1).memoize(lambda data: None).key_for

    def arrays():
        for values in [1, 2], [2, 1], [1, None], [1, 0]:
            yield from (pd.array(values, dtype=dtype) for dtype in ("Int64", "Int8", "Float64", "string", "category"))
            yield pd.to_datetime(values, utc=True).array
            yield pd.to_datetime(values).array
            yield pd.to_timedelta(values).array
        yield pd.Categorical([1, 2], ordered=True)
        yield pd.Categorical([1, 2], categories=[1, 2, 3])
        yield from (pd.period_range("2026", periods=2, freq=freq).array for freq in "DM")
        yield from (pd.interval_range(0, 2, closed=side).array for side in ("left", "right"))

    keys = list(map(key_for, arrays()))
    assert len(set(keys)) == len(keys)
    assert keys == [key_for(array.copy()) for array in arrays()]
