"""Where the folder of a local cache is: `<temporary folder>/dccache-<user>/<hash of the name>`.

`tempfile` skips a temporary folder that is full. A worker that did so would start a second cache of the same name.

Invariant: no folder is skipped because it is full, or while the cache runs in it.
"""

import contextlib
import errno
import hashlib
import logging
import os
import re
import stat
import tempfile
from pathlib import Path
from typing import Final

from .._base.text import escape_text
from . import control, folders, locks

# Some systems limit a socket path to 103 bytes, and 24 of them follow this folder. Characters that a URL would
# percent-encode are excluded too.
SOCKET_SAFE_PATH: Final = re.compile(r"[\w/.+-]{1,79}", re.ASCII)

# The errors that one worker may get for a folder, although the previous or the next worker can use it.
TRANSIENT_ERRORS: Final = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EIO}


def home() -> Path:
    """Return the folder of all this user's servers. Processes with a different TMPDIR get different servers."""
    return _home_in(_temporary_folder())


def folder_of(name: str) -> Path:
    """Return the folder of the cache with this name."""
    chosen = _temporary_folder()
    paths = [_home_in(temporary) / _digest(name) for temporary in (chosen, *_skipped_for(chosen))]
    return next(filter(_has_running_cache, paths), paths[0])


def warn_if_misplaced() -> None:
    """Warn the starter of a cache if `tempfile` remembers another folder than a new process would choose."""
    chosen = _temporary_folder()
    usual = next((path for path in _skipped_for(chosen) if _write_error(path) is None), None)
    if usual is not None:
        logging.getLogger("distributed_consistent_cache").warning(
            "a local cache starts in %s, because tempfile.tempdir names it; processes that use %s do not share it. "
            "Start all workers with the same TMPDIR",
            escape_text(chosen),
            escape_text(usual),
        )


def make_private_folder(folder: Path) -> None:
    """Create the folder and its parent so that only this user can enter them. Raises OSError."""
    folder.parent.mkdir(mode=0o700, exist_ok=True)

    status = folder.parent.lstat()
    if status.st_uid != os.geteuid():
        raise PermissionError(
            f"{folder.parent} belongs to another user: set TMPDIR to another place, or open the cache after the "
            "process changes its user"
        )
    if not stat.S_ISDIR(status.st_mode) or status.st_mode & 0o077:
        raise PermissionError(f"{folder.parent} must be a folder that only its owner can access: remove it")

    folder.mkdir(mode=0o700, exist_ok=True)


def _temporary_folder() -> str:
    # `gettempdir` remembers its first result, so it must not be called first while the usual folder is full.
    for path in _candidates() if tempfile.tempdir is None else _skipped_for(tempfile.gettempdir()):
        error = _write_error(path)
        if error in TRANSIENT_ERRORS:
            return path
        if error is None:
            break
    return tempfile.gettempdir()


def _candidates() -> list[str]:
    """Return the folders that `tempfile` tries, in its order and its spelling."""
    named = [os.environ.get(variable) for variable in ("TMPDIR", "TEMP", "TMP")]
    paths = []
    for path in filter(None, (*named, "/tmp", "/var/tmp", "/usr/tmp", os.curdir)):
        # The working directory may have been deleted.
        with contextlib.suppress(OSError):
            paths.append(os.path.normpath(Path(path).absolute()))
    return paths


def _skipped_for(chosen: str) -> list[str]:
    """Return the folders that `tempfile` prefers to this one. There are none if only a program can have chosen it."""
    candidates = _candidates()
    return candidates[: candidates.index(chosen)] if chosen in candidates else []


def _write_error(temporary: str) -> int | None:
    try:
        with tempfile.TemporaryFile(dir=temporary, buffering=0) as file:
            file.write(b"test")
    except OSError as error:
        return error.errno
    return None


def _has_running_cache(folder: Path) -> bool:
    with contextlib.suppress(OSError):
        if folder.parent.lstat().st_uid == os.geteuid():
            pid_files = (node.pid_file for node in folders.nodes_of(folder))
            return control.is_supervised(folder) or any(map(locks.is_held_exclusively, pid_files))
    return False


def _home_in(temporary: str) -> Path:
    path = Path(temporary, f"dccache-{os.geteuid()}")
    if SOCKET_SAFE_PATH.fullmatch(str(path)):
        return path
    return Path("/tmp", f"dccache-{os.geteuid()}-{_digest(temporary)}")


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:16]
