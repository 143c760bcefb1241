"""A process with a cache can start children on macOS. On Linux, a preloaded library imitates its fork rules."""

import signal
import subprocess
import sys

import pytest

from support.paths import ROOT
from support.servers import free_port

pytestmark = pytest.mark.skipif(sys.platform not in {"linux", "darwin"}, reason="the imitation needs Linux")

PROGRAM = """
import gc, os, subprocess, time
from distributed_consistent_cache import Cache

def open_cache():
    return Cache.from_url({url!r}, signing_key="a key for these children", {options})

def use(cache):
    assert cache.set("key", 1, ttl=60)
    assert cache.get_value("key") == 1
    cache.sync()
    cache.serve(port=0)

def in_child(action):
    # The cache's threads fall asleep meanwhile.
    time.sleep(0.05)
    if not (pid := os.fork()):
        action()
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))

caches = [open_cache()]
use(caches[0])

in_child(lambda: use(caches[0]))
in_child(lambda: use(open_cache()))
in_child(lambda: caches[0].close())
in_child(lambda: (caches.clear(), gc.collect()))
print(subprocess.run(["true"]).returncode)
"""

PARKS_BEFORE_AND_AFTER_A_FORK = """
unsafe extern "C" {
    fn fork() -> i32;
    fn wait(status: &mut i32) -> i32;
}

fn main() {
    let park = || std::thread::park_timeout(std::time::Duration::from_millis(1));
    park();
    if unsafe { fork() } == 0 {
        return park();
    }

    let mut status = 0;
    unsafe { wait(&mut status) };
    print!("{}", status & 0x7f);
}
"""


@pytest.fixture(scope="module")
def rules(tmp_path_factory):
    if sys.platform == "darwin":
        return ""

    library = tmp_path_factory.mktemp("macos") / "rules.so"
    source = ROOT / "tools/platforms/macos_fork_rules.c"
    subprocess.run(["cc", "-shared", "-fPIC", source, "-o", library, "-ldl"], check=True)
    return str(library)


@pytest.fixture
def exit_codes(rules, run_program, monkeypatch):
    def run(url, options=""):
        monkeypatch.setenv("LD_PRELOAD", rules)
        return run_program(PROGRAM.format(url=url, options=options)).split()

    return run


def test_children_run_beside_in_process_nodes(exit_codes):
    assert exit_codes("memory://?nodes=3", "compression='zstd-dict'") == ["0"] * 5


@pytest.mark.parametrize("count", [1, 2], ids=["single", "fleet"])
def test_children_run_beside_servers_with_host_names(exit_codes, start_server, count):
    ports = [free_port() for _ in range(count)]
    for port in ports:
        start_server("--port", str(port), "--requirepass", "secret")
    url = ",".join(f"redis://localhost:{port}" for port in ports)

    assert exit_codes(url, "timeout=20, credentials=lambda: ('default', 'secret')") == ["0"] * 5


@pytest.mark.fault
@pytest.mark.skipif(sys.platform != "linux", reason="it checks the imitation")
def test_the_imitation_recognizes_how_this_rust_parks(rules, tmp_path):
    program = tmp_path / "parks"
    subprocess.run(["rustc", "-", "-o", program], input=PARKS_BEFORE_AND_AFTER_A_FORK, text=True, check=True)

    assert int(subprocess.check_output([program], env={"LD_PRELOAD": rules}, cwd=tmp_path)) == signal.SIGTRAP
