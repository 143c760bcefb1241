"""Runs a command with a Valkey or Redis server on its PATH, if one can be had. `make` runs the demo and tests this way.

    python tools/with_server.py COMMAND...           the server from PATH, or else one that it unpacks in target/server
    python tools/with_server.py --hide COMMAND...    no server, as on a new machine

SERVER_SOURCES lists where to get a server, in order. The default is "conda-forge debian"; empty means PATH only.
It needs no root. It writes only below target/, and a link in .venv/bin by which .venv/bin/python finds that server.
Without a server the command still runs, and reports what it left out.
"""

import contextlib
import hashlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
FOLDER = ROOT / "target/server"
ENVIRONMENT = ROOT / ".venv/bin"
# In the order in which the package looks for them.
NAMES = ("valkey-server", "redis-server")
VERSION_MIN = (6, 2)
STEP_SECONDS_MAX = 300

# apt reads the system's sources and installed packages, but keeps its own state here and runs no hook of the system.
APT_CONFIG = """\
Dir::State::lists "{folder}/lists";
Dir::State::extended_states "{folder}/extended_states";
Dir::Cache "{folder}";
Dir::Cache::archives "{folder}/archives";
Dir::Log "{folder}";
Debug::NoLocking "true";
Acquire::Languages "none";
Acquire::Retries "1";
Acquire::http::Timeout "20";
#clear APT::Update;
#clear APT::Install;
#clear AptCli::Hooks;
#clear DPkg;
"""


class UnavailableError(Exception):
    """A source has no server for this machine."""


def is_supported(program: str | Path) -> bool:
    """Return whether a server program runs here and is new enough."""
    try:
        output = subprocess.run([program, "--version"], capture_output=True, text=True, timeout=60, check=True).stdout
    except (OSError, subprocess.SubprocessError):
        return False

    version = re.search(r" v=(\d+)\.(\d+)", output)
    return version is not None and (int(version[1]), int(version[2])) >= VERSION_MIN


def path_without(is_hidden: Callable[[Path], bool]) -> str:
    """Return PATH without some servers. A folder that has one is replaced by a folder of links to its other files."""
    folders = []
    for folder in os.get_exec_path():
        servers = [name for name in NAMES if shutil.which(name, path=folder)]
        hidden = [name for name in servers if is_hidden(Path(folder, name))]
        folders.append(str(link_all_except(Path(folder).absolute(), hidden)) if hidden else folder)
    return os.pathsep.join(folders)


def link_all_except(folder: Path, hidden: list[str]) -> Path:
    """Return a folder with a link to each file of `folder` that is not hidden."""
    links = ROOT / "target/path" / hashlib.sha256(repr((folder, hidden)).encode()).hexdigest()[:12]
    links.mkdir(parents=True, exist_ok=True)

    for file in folder.iterdir():
        link = links / file.name
        if file.name not in hidden and not link.is_symlink():
            link.symlink_to(file)
    return links


def run_step(folder: Path, command: list[str], variables: dict[str, str] | None = None) -> bool:
    """Run a command with its output in the folder's log. Returns whether it succeeded in time."""
    with (folder / "log").open("a") as log:
        try:
            subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | (variables or {}),
                timeout=STEP_SECONDS_MAX,
                check=True,
            )
        except (OSError, subprocess.SubprocessError) as error:
            print(error, file=log)
            return False
    return True


def unpack_conda_forge(folder: Path) -> None:
    """Put conda-forge's Valkey into `folder/bin`."""
    conda = shutil.which("micromamba") or shutil.which("mamba") or shutil.which("conda")
    if conda is None:
        raise UnavailableError("there is no micromamba, mamba or conda")

    # conda writes to the home folder, so it gets one of its own. The user's settings, such as a proxy, still apply.
    home = folder / "downloads"
    home.mkdir()
    for settings in (".condarc", ".mambarc"):
        (home / settings).symlink_to(Path.home() / settings)
    variables = dict.fromkeys(("HOME", "XDG_CACHE_HOME", "MAMBA_ROOT_PREFIX", "CONDA_PKGS_DIRS"), str(home))

    create = [conda, "create", "--yes", "--quiet", "--prefix", str(folder / "files")]
    if not run_step(folder, [*create, "--override-channels", "--channel", "conda-forge", "valkey-server"], variables):
        raise UnavailableError(f"the download failed; see {folder / 'log'}")

    # Only the server goes on the PATH: the environment also has programs such as openssl.
    (folder / "bin/valkey-server").symlink_to("../files/bin/valkey-server")


def unpack_debian(folder: Path) -> None:
    """Put the distribution's Redis into `folder/bin`, with the libraries that the system lacks."""
    if not (shutil.which("apt-get") and shutil.which("dpkg-deb")):
        raise UnavailableError("there is no apt-get")

    downloads = folder / "downloads"
    (downloads / "lists/partial").mkdir(parents=True)
    (downloads / "archives/partial").mkdir(parents=True)
    config = downloads / "apt.conf"
    config.write_text(APT_CONFIG.format(folder=downloads))

    apt = ["apt-get", "--config-file", str(config), "--quiet", "--yes"]
    # One broken repository fails the update, although the others may have the package.
    run_step(folder, [*apt, "update"])
    download = [*apt, "install", "--download-only", "--reinstall", "--no-install-recommends"]
    if not run_step(folder, [*download, "redis-server", "redis-tools"]):
        raise UnavailableError(f"the download failed; see {folder / 'log'}")

    files = folder / "files"
    for package in downloads.glob("archives/*.deb"):
        if not run_step(folder, ["dpkg-deb", "--extract", str(package), str(files)]):
            raise UnavailableError(f"{package.name} cannot be unpacked; see {folder / 'log'}")

    libraries = os.pathsep.join(sorted({str(library.parent) for library in files.rglob("lib*.so*")}))
    program = str(files / "usr/bin/redis-server")
    launcher = folder / "bin/redis-server"
    launcher.write_text(
        f'#!/bin/sh\nexport LD_LIBRARY_PATH={shlex.quote(libraries)}\nexec {shlex.quote(program)} "$@"\n'
    )
    launcher.chmod(0o755)


SOURCES = {"conda-forge": unpack_conda_forge, "debian": unpack_debian}


def unpacked_server(source: str) -> Path | None:
    """Return the server that was unpacked from a source, if it works."""
    return next(filter(is_supported, (FOLDER / source / "bin").glob("*-server")), None)


def download_server(source: str) -> Path | None:
    """Unpack a server from a source. If that fails, print why and return None."""
    print(f"== server: none is on PATH; trying {source}", flush=True)
    folder = FOLDER / source
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "bin").mkdir(parents=True)

    try:
        SOURCES[source](folder)
    except UnavailableError as error:
        print(f"== server: not from {source}: {error}")
        return None
    finally:
        shutil.rmtree(folder / "downloads", ignore_errors=True)

    server = unpacked_server(source)
    if server is None:
        print(f"== server: not from {source}: its build does not run here, or is older than Redis 6.2")
    return server


def is_unusable(program: Path) -> bool:
    """Return whether a server on PATH must be ignored, and if so print why."""
    if is_supported(program):
        return False

    print(f"== server: ignoring {program}: it does not run, or is older than Redis 6.2")
    return True


def link_into_environment(server: Path | None) -> None:
    """Make this the only unpacked server that .venv/bin links to. The package looks there after the PATH."""
    for link in (ENVIRONMENT / name for name in NAMES):
        if link.is_symlink() and link.readlink().is_relative_to(FOLDER) and link.readlink() != server:
            link.unlink(missing_ok=True)

    if server is not None and ENVIRONMENT.is_dir():
        with contextlib.suppress(FileExistsError):
            (ENVIRONMENT / server.name).symlink_to(server)


def path_with_server(sources: list[str]) -> str:
    """Return a PATH that has only supported servers, and at least one if it can be had."""
    path = path_without(is_unusable)
    if any(shutil.which(name, path=path) for name in NAMES):
        return path

    for find in (unpacked_server, download_server):
        for source in sources:
            if server := find(source):
                print(f"== server: {server.relative_to(ROOT)}")
                link_into_environment(server)
                return f"{path}{os.pathsep}{server.parent}"

    link_into_environment(None)
    print("== server: none; whatever needs one is left out")
    return path


def main(arguments: list[str]) -> None:
    """Replace this process by the command."""
    sources = os.environ.get("SERVER_SOURCES", " ".join(SOURCES)).split()
    if not SOURCES.keys() >= set(sources):
        sys.exit(f"SERVER_SOURCES may list {' and '.join(SOURCES)}, or be empty. It is: {' '.join(sources)}")

    match arguments:
        case [] | ["--hide"]:
            sys.exit(__doc__)
        case ["--hide", *command]:
            os.environ["PATH"] = path_without(lambda _: True)
            link_into_environment(None)
        case command:
            os.environ["PATH"] = path_with_server(sources)

    sys.stdout.flush()
    # Python ignores these signals, and the command would inherit that.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    os.execvp(command[0], command)


if __name__ == "__main__":
    main(sys.argv[1:])
