"""Kubernetes' own control plane on loopback, and a stand-in for its nodes that runs containers as plain processes."""

import base64
import contextlib
import datetime
import json
import re
import secrets
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

from operations.deploy.machines import LOOPBACK, Program
from support import outside
from support.paths import ROOT
from support.servers import free_port

NAMESPACE = "/api/v1/namespaces/dccache"
POLL_SECONDS = 0.5
# No DNS cache has to expire here.
DELAY_SCALE = 0.25
# A rollout of three pods takes half a minute on an idle machine.
WAIT_SECONDS = 180


def wait_for(condition):
    """Like `wait_until`, with pauses that leave the API server some time."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"waited {WAIT_SECONDS} s"
        time.sleep(POLL_SECONDS)


class ControlPlane:
    """etcd, the API server, and the controllers of StatefulSets and disruption budgets. They end with `stack`."""

    def __init__(self, folder, stack):
        self._folder = folder
        self._stack = stack
        self._token = secrets.token_hex(16)
        self._port = free_port()
        self._url = f"https://{LOOPBACK}:{self._port}"
        self._certificate = folder / "certificates/apiserver.crt"
        self._kubeconfig = f"--kubeconfig={folder}/kubeconfig"

        self._write_kubeconfig()
        self._start_api_server(self._start_etcd())
        wait_for(self._is_ready)
        controllers = "--controllers=statefulset,disruption"
        self._start("kube-controller-manager", self._kubeconfig, controllers, "--secure-port=0", "--leader-elect=false")

    def _write_kubeconfig(self):
        cluster = {"server": self._url, "certificate-authority": str(self._certificate)}
        configuration = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self._token}}],
        }
        (self._folder / "kubeconfig").write_text(json.dumps(configuration))

    def _start_etcd(self):
        clients = f"http://{LOOPBACK}:{free_port()}"
        peers = f"http://{LOOPBACK}:{free_port()}"
        self._start(
            "etcd",
            f"--listen-client-urls={clients}",
            f"--advertise-client-urls={clients}",
            f"--listen-peer-urls={peers}",
            f"--initial-advertise-peer-urls={peers}",
            f"--initial-cluster=default={peers}",
        )
        return clients

    def _start_api_server(self, etcd):
        (self._folder / "tokens.csv").write_text(f"{self._token},admin,1,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", self._folder / "key"], capture_output=True, timeout=60, check=True)
        self._start(
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            f"--bind-address={LOOPBACK}",
            f"--advertise-address={LOOPBACK}",
            f"--secure-port={self._port}",
            "--endpoint-reconciler-type=none",
            f"--cert-dir={self._certificate.parent}",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-key-file=key",
            "--service-account-signing-key-file=key",
            f"--service-account-issuer={self._url}",
            "--service-cluster-ip-range=192.0.2.0/24",
            "--disable-admission-plugins=ServiceAccount",
        )

    def _options(self):
        # Nothing in the caller's environment may lead to another cluster.
        return {"env": {"HOME": str(self._folder)}, "stdin": subprocess.DEVNULL}

    def _start(self, program, *arguments):
        log = self._stack.enter_context((self._folder / f"{program}.log").open("wb"))
        command = [Path(outside.KUBERNETES, program), *arguments]
        process = subprocess.Popen(command, cwd=self._folder, stdout=log, stderr=log, **self._options())
        self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def _is_ready(self):
        with contextlib.suppress(OSError):
            return self.request("GET", "/readyz")[0] == 200
        return False

    def request(self, method, path, body=None):
        """The status and the bytes of a response."""
        trust = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self._certificate))
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), trust)
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        request = urllib.request.Request(self._url + path, body and json.dumps(body).encode(), headers, method=method)

        try:
            response = opener.open(request, timeout=60)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.read()

    def get(self, path):
        return json.loads(self.request("GET", path)[1])

    def kubectl(self, *arguments):
        command = [Path(outside.KUBERNETES, "kubectl"), self._kubeconfig, *arguments]
        done = subprocess.run(
            command, cwd=ROOT, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False, **self._options()
        )
        assert (done.returncode, done.stderr) == (0, "")


class Nodes:
    """Starts and stops the containers of each pod, runs its readiness probe, and reports the result."""

    def __init__(self, plane, machines):
        self._plane = plane
        self._machines = machines
        # By the pod's name: its uid, and whether it was last reported as ready.
        self.running = {}
        self.ready = {}
        self._started_at = {}
        # These pods find no node.
        self.unschedulable = set()

        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def close(self):
        self._is_over.set()
        self._thread.join()

    def _run(self):
        while not self._is_over.wait(POLL_SECONDS):
            pods = {pod["metadata"]["name"]: pod for pod in self._plane.get(f"{NAMESPACE}/pods")["items"]}
            for name, uid in list(self.running.items()):
                if name not in pods or pods[name]["metadata"]["uid"] != uid:
                    self._stop(name)

            for name, pod in pods.items():
                if name in self.running:
                    self._probe(name, pod)
                elif name not in self.unschedulable:
                    self._start(name, pod)

    def _stop(self, name):
        for role in ("server", "repair"):
            self._machines.stop(name, role)
        del self.running[name]
        self.ready.pop(name, None)

    def _start(self, name, pod):
        (volume,) = pod["spec"]["volumes"]
        files = self._machines.folder / pod["metadata"]["uid"]
        files.mkdir()
        for file, text in self._plane.get(f"{NAMESPACE}/configmaps/{volume['configMap']['name']}")["data"].items():
            (files / file).write_text(text)

        for container in pod["spec"]["containers"]:
            variables = self._environment(name, container)
            words = [_expand(word, variables) for word in container["command"] + container.get("args", [])]
            self._machines.start(name, container["name"], Program(words, variables), files)
        self.running[name] = pod["metadata"]["uid"]
        self._started_at[name] = time.monotonic()

    def _environment(self, name, container):
        variables = {}
        for variable in container["env"]:
            match variable:
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    value = {"metadata.name": name, "metadata.namespace": "dccache", "status.podIP": LOOPBACK}[path]
                case {"valueFrom": {"secretKeyRef": {"name": secret, "key": key}}}:
                    stored = self._plane.get(f"{NAMESPACE}/secrets/{secret}")["data"]
                    assert key in stored or variable["valueFrom"]["secretKeyRef"]["optional"]
                    value = base64.b64decode(stored.get(key, "")).decode()
                case _:
                    value = _expand(variable["value"], variables)
            variables[variable["name"]] = value
        return variables

    def _probe(self, name, pod):
        (probe,) = (each["readinessProbe"] for each in pod["spec"]["containers"] if "readinessProbe" in each)
        assert probe["httpGet"]["port"] == 9120
        is_due = time.monotonic() >= self._started_at[name] + probe["initialDelaySeconds"] * DELAY_SCALE
        is_ready = is_due and self._machines.get(name, probe["httpGet"]["path"])[0] == 200
        if is_ready == self.ready.get(name):
            return

        now = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
        status = {
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}],
        }
        # With the uid, the patch fails if the pod has just been replaced.
        patch = {"metadata": {"uid": self.running[name]}, "status": status}
        if self._plane.request("PATCH", f"{NAMESPACE}/pods/{name}/status", patch)[0] == 200:
            self.ready[name] = is_ready


def _expand(text, variables):
    return re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], text)
