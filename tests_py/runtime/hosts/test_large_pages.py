"""The heap works with the memory pages of 16 and 64 KiB that ARM kernels may have."""

import mmap
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support import outside


@pytest.mark.skipif(sys.platform != "linux", reason="it needs LD_PRELOAD")
@pytest.mark.skipif(shutil.which("cc") is None, reason=f"{outside.LEFT_OUT} there is no C compiler")
@pytest.mark.parametrize("page_kib", [16, 64])
def test_the_heap_releases_only_whole_pages(run_program, tmp_path, monkeypatch, page_kib):
    page_bytes = max(page_kib * 1024, mmap.PAGESIZE)
    source = Path(__file__).with_name("large_pages.c")
    library = tmp_path / "large_pages.so"
    subprocess.run(["cc", "-shared", "-fPIC", f"-DPAGE_BYTES={page_bytes}", "-o", library, source, "-ldl"], check=True)
    monkeypatch.setenv("LD_PRELOAD", str(library))

    output = run_program("""
        import ctypes, random
        from distributed_consistent_cache import Cache

        rng = random.Random(1)
        for capacity, count, longest in [("64MiB", 300, 200_000), ("64MiB", 5000, 4000), ("1MiB", 200, 4000)]:
            cache = Cache(1, 1, capacity, compression=None)
            stored = {str(number): rng.randbytes(rng.randrange(longest)) for number in range(count)}
            cache.put_many(stored)

            for key in rng.sample(list(stored), count):
                assert cache.pop(key)[0] == stored[key]

        print(ctypes.c_int.in_dll(ctypes.CDLL(None), "released_ranges").value)
    """)

    assert int(output) > 0
