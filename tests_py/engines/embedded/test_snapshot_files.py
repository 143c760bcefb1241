"""What an error says of a file is true, and only files of this library are touched."""

import errno
import logging
import os
import signal
import stat
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache, SnapshotError
from distributed_consistent_cache._core import verify_snapshot
from support.helpers import wait_until
from support.programs import RunProgram

HOUR_AGO = time.time() - 3600


def filled(entries: int = 10) -> Cache:
    cache = Cache(2, 2, "64MiB", gossip_interval=None)
    cache.put_many((f"key {number}", number, 1) for number in range(entries))
    return cache


def names_in(folder: Path) -> list[str]:
    return sorted(found.name for found in folder.iterdir())


def held(path: Any) -> int:
    with Cache.load(path, gossip_interval=None) as cache:
        return len(cache)


OTHERS = [
    ".cache.2024-12.tmp",
    ".cache.json.8f3a.dccache",
    ".cache.notes of Ada.dccache",
    ".cache.db-journal.dccache",
    ".cache.2024.backup.dccache",
    ".cache.7.dccache",
    ".cache.7-0.dccache.bak",
    ".cache.7-0-1.dccache",
    ".cache.x7-0.dccache",
    ".cache.-0.dccache",
    ".cache.7-.dccache",
    ".caches.7-0.dccache",
    "cache.7-0.dccache",
    ".cache.dccache",
    ".cache..dccache",
    ".cache.\u0667-0.dccache",
    ".CACHE.7-0.dccache",
]


def test_save_removes_abandoned_temporary_files_and_no_others(tmp_path: Path) -> None:
    own = [".cache.999999-0.dccache", f".cache.{os.getpid()}-999999.dccache"]
    for name in [*OTHERS, *own]:
        (tmp_path / name).write_bytes(b"precious")
    for number, kind in enumerate(["folder", "link", "pipe"]):
        path = tmp_path / f".cache.999998-{number}.dccache"
        if kind == "folder":
            path.mkdir()
        elif kind == "link":
            path.symlink_to(tmp_path / OTHERS[0])
        else:
            os.mkfifo(path)
    for path in tmp_path.iterdir():
        os.utime(path, (HOUR_AGO, HOUR_AGO))
    before = {path.name for path in tmp_path.iterdir()}
    filled().save(tmp_path / "cache")
    after = {path.name for path in tmp_path.iterdir()}
    assert before - after == set(own)
    assert after - before == {"cache"}
    assert all((tmp_path / name).read_bytes() == b"precious" for name in OTHERS)


def test_save_keeps_an_old_temporary_file_of_a_running_process(tmp_path: Path) -> None:
    fcntl = pytest.importorskip("fcntl")
    path = tmp_path / ".cache.999999-0.dccache"
    path.write_bytes(b"half")
    os.utime(path, (HOUR_AGO, HOUR_AGO))
    with path.open("r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        filled().save(tmp_path / "cache")
        assert path.exists()
    filled().save(tmp_path / "cache")
    assert not path.exists()


@pytest.mark.skipif(sys.platform == "win32", reason="modes of files")
def test_a_folder_that_cannot_be_synced_is_no_error(tmp_path: Path, run_program: RunProgram) -> None:
    # As an unprivileged user, in a folder that is writable but cannot be listed.
    folder = tmp_path / "drop"
    folder.mkdir()
    filled(1).save(folder / "cache")
    program = f"""
import logging, os
from distributed_consistent_cache import Cache
said = []
class Keeps(logging.Handler):
    def emit(self, record): said.append(record.getMessage())
logging.getLogger("distributed_consistent_cache").addHandler(Keeps())
if os.getuid() == 0:
    for path in ({str(folder)!r}, {str(folder / "cache")!r}): os.chown(path, 65534, 65534)
    os.setgroups([]); os.setgid(65534); os.setuid(65534)
os.chmod({str(folder)!r}, 0o300)
with Cache(gossip_interval=None) as cache:
    cache.put_many({{"a": 1, "b": 2}})
    print(cache.save({str(folder / "cache")!r}).entries)
with Cache.load({str(folder / "cache")!r}, gossip_interval=None) as cache: print(len(cache))
os.chmod({str(folder)!r}, 0o700)
print([line for line in said if "cannot be synced" in line and "power failure" in line] != [])
"""
    # pytest makes its folders private. Under xdist there is one more of them.
    for parent in [tmp_path, *tmp_path.parents]:
        if not parent.stat().st_mode & 0o001 and "/pytest-of-" in str(parent):
            parent.chmod(parent.stat().st_mode | 0o055)
    assert run_program(program) == "2\n2\nTrue\n"


def test_save_follows_a_symlink_even_if_it_dangles(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    (tmp_path / "link").symlink_to("folder/target")
    (tmp_path / "further").symlink_to("link")
    filled(3).save(tmp_path / "further")
    assert (tmp_path / "link").is_symlink()
    assert names_in(tmp_path / "folder") == ["target"]
    assert held(tmp_path / "folder" / "target") == 3
    filled(4).save(tmp_path / "link")
    assert held(tmp_path / "further") == 4
    (tmp_path / "round").symlink_to("and round")
    (tmp_path / "and round").symlink_to("round")
    with pytest.raises(OSError) as raised:  # noqa: PT011
        filled().save(tmp_path / "round")
    assert raised.value.errno == errno.ELOOP


def test_save_does_not_replace_a_special_file(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    devices = [path for path in (Path("/dev/null"), Path("/dev/full")) if path.is_char_device()]
    for path in (tmp_path / "pipe", *devices, tmp_path):
        before = path.stat()
        for call in (filled().save, filled().restore, Cache.load, verify_snapshot):
            with pytest.raises(OSError, match=r"directory|not a regular file"):
                call(path)
        assert stat.S_IFMT(path.stat().st_mode) == stat.S_IFMT(before.st_mode)
    assert names_in(tmp_path) == ["pipe"]


def test_any_file_name_is_accepted(tmp_path: Path) -> None:
    class Named:
        def __init__(self, name: Any) -> None:
            self.name = name

        def __fspath__(self) -> Any:
            return self.name

    cache = filled(5)
    names: list[Any] = [
        os.fsencode(tmp_path) + b"/caf\xe9\xff",
        tmp_path / "line\nbreak",
        str(tmp_path / "\x1b[31mred"),
        Named(str(tmp_path / "str")),
        Named(os.fsencode(tmp_path) + b"/bytes"),
        tmp_path / ("é" * 127),
        tmp_path / "\udcff",
        tmp_path / ".hidden",
    ]
    for name in names:
        cache.save(name)
        assert held(name) == 5
    assert len(names_in(tmp_path)) == len(names)
    for wrong, error in (
        (Named(5), TypeError),
        (Named(None), TypeError),
        (3, TypeError),
        ("", OSError),
        ("a\0b", ValueError),
    ):
        with pytest.raises(error):
            cache.save(wrong)


@pytest.mark.skipif(sys.platform == "win32", reason="modes of files")
def test_a_replaced_file_keeps_its_mode_and_its_owner(tmp_path: Path) -> None:
    path = tmp_path / "cache"
    filled().save(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    path.chmod(0o664)
    if os.getuid() == 0:
        os.chown(path, 65534, 65533)
    before = path.stat()
    filled(11).save(path)
    after = path.stat()
    assert (after.st_mode, after.st_uid, after.st_gid) == (before.st_mode, before.st_uid, before.st_gid)
    assert after.st_ino != before.st_ino
    assert held(path) == 11


def test_truncated_snapshot_changes_nothing(tmp_path: Path) -> None:
    path, cut = tmp_path / "cache", tmp_path / "cut"
    filled(2000).save(path)
    whole = path.read_bytes()
    cache = filled(1)
    for length in {0, 1, 7, 8, 11, 12, 59, 60, 61, 100, len(whole) // 2, len(whole) - 25, len(whole) - 1}:
        cut.write_bytes(whole[:length])
        for call in (cache.restore, Cache.load, verify_snapshot):
            with pytest.raises(SnapshotError, match=r"at byte \d+: .*; nothing was changed$"):
                call(cut)
    assert len(cache) == 1


def test_huge_sparse_file_is_rejected_at_once(tmp_path: Path) -> None:
    path = tmp_path / "cache"
    for start in (b"", (lambda: (filled(5).save(path), path.read_bytes()[:200])[1])()):
        with path.open("wb") as file:
            file.write(start)
            file.truncate(1 << 40)
        for call in (filled().restore, Cache.load, verify_snapshot):
            with pytest.raises(SnapshotError):
                call(path)
        path.unlink()


def test_many_threads_save_to_one_path(tmp_path: Path) -> None:
    path, errors = tmp_path / "cache", []

    def save(entries: int) -> None:
        try:
            with filled(entries) as cache:
                for _ in range(10):
                    cache.save(path)
        except Exception as error:  # noqa: BLE001
            errors.append(error)

    threads = [threading.Thread(target=save, args=(100 + number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []
    assert held(path) in range(100, 104)
    assert names_in(tmp_path) == ["cache"]


@pytest.mark.slow
def test_ctrl_c_during_a_save_leaves_a_valid_snapshot_and_no_temporary_file(tmp_path: Path) -> None:
    path = tmp_path / "cache"
    filled(7).save(path)
    program = f"""
import os, signal
from distributed_consistent_cache import Cache
# A test run in the background inherits an ignored SIGINT.
signal.signal(signal.SIGINT, signal.default_int_handler)
cache = Cache(2, 2, "256MiB", gossip_interval=None)
cache.put_many((f"key {{number}}", os.urandom(100)) for number in range(300_000))
print("ready", flush=True)
try:
    while True: cache.save({str(path)!r})
except KeyboardInterrupt: print("stopped")
"""
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        try:
            wait_until(lambda: any(tmp_path.glob(".cache.*.dccache")))
        finally:
            process.send_signal(signal.SIGINT)
        assert process.stdout.read() == "stopped\n"
    # A save may have completed before the signal arrived.
    assert verify_snapshot(path).entries in {7, 300_000}
    assert [found.name for found in tmp_path.iterdir()] == ["cache"]


def test_warning_escapes_control_characters(caplog: pytest.LogCaptureFixture, tmp_path: Path) -> None:
    with caplog.at_level(logging.INFO):
        filled().save(tmp_path / "\x1b[31mred")
    assert "\x1b" not in caplog.text
