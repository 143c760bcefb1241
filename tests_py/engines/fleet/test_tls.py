"""TLS: which certificates are trusted, and connecting over a slow or unreliable network."""

import asyncio
import os
import shutil
from urllib.parse import quote

import pytest

from distributed_consistent_cache import AsyncCache, Cache, NoLiveNodeError
from faults.proxy import Proxy
from support import outside, servers
from support.connecting import open_cache
from support.tls import CA, KEY, openssl, self_signed

pytestmark = [
    pytest.mark.skipif(shutil.which("openssl") is None, reason=f"{outside.LEFT_OUT} openssl is not installed"),
]

NAMED = "-subj /CN=other -addext subjectAltName=DNS:localhost"


@pytest.fixture
def serve():
    started = []

    def run(certificate, *options):
        port = servers.free_port()
        files = ("--tls-cert-file", str(certificate), "--tls-key-file", str(certificate.with_suffix(".key")))
        options = options or ("--tls-auth-clients", "no")
        started.append(servers.Server("--tls-port", str(port), *files, *options))
        return port

    yield run
    for server in started:
        server.kill()


def works(url):
    with open_cache(url, unsigned=True, prefix=f"{os.urandom(4).hex()}:") as cache:
        return cache.put("key", 1) and asyncio.run(AsyncCache(cache).put("other", 2))


@pytest.mark.parametrize("options", [f"{NAMED} {CA}", NAMED, f"-subj /O=shop/CN=localhost {CA}"])
def test_a_self_signed_certificate_is_trusted_when_named_and_its_host_is_checked(options, serve, tmp_path):
    certificate = self_signed(tmp_path, "server", options)
    port = serve(certificate)
    assert works(f"rediss://localhost:{port}?ssl_ca_certs={certificate}")
    assert works(f"rediss://localhost:{port}?cacert={certificate}")
    by_address = f"rediss://127.0.0.1:{port}?ssl_ca_certs={certificate}"
    with pytest.raises(NoLiveNodeError, match="certificate is for another host"):
        works(by_address)
    assert works(f"{by_address}&ssl_check_hostname=false")


def test_the_common_name_is_ignored_when_there_are_alternative_names(serve, tmp_path):
    certificate = self_signed(tmp_path, "server", f"-subj /CN=localhost -addext subjectAltName=DNS:other {CA}")
    with pytest.raises(NoLiveNodeError, match="certificate is for another host"):
        works(f"rediss://localhost:{serve(certificate)}?ssl_ca_certs={certificate}")


@pytest.mark.parametrize("query", ["ssl_ca_certs={}", "ssl_ca_certs={}&ssl_check_hostname=false", "db=0"])
def test_another_certificate_with_the_same_names_is_refused(query, serve, tmp_path):
    trusted, other = (self_signed(tmp_path, name, f"{NAMED} {CA}") for name in ("trusted", "other"))
    with pytest.raises(NoLiveNodeError, match="not signed by a trusted CA"):
        works(f"rediss://localhost:{serve(other)}?{query.format(trusted)}")


def test_an_expired_self_signed_certificate_is_refused(serve, tmp_path):
    (tmp_path / "index").touch()
    (tmp_path / "ca.cnf").write_text(
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\nserial=serial\nnew_certs_dir=.\ndefault_md=sha256\n"
        "policy=policy\ncopy_extensions=copy\n[policy]\ncommonName=supplied\n"
    )
    openssl(tmp_path, f"req -config {os.devnull} {KEY} -keyout old.key -out old.csr {NAMED} {CA}")
    dates = "-startdate 20200101000000Z -enddate 20200102000000Z"
    openssl(
        tmp_path, f"ca -config ca.cnf -batch -selfsign -create_serial -keyfile old.key -in old.csr -out old.pem {dates}"
    )
    with pytest.raises(NoLiveNodeError, match="expired"):
        works(f"rediss://localhost:{serve(tmp_path / 'old.pem')}?ssl_ca_certs={tmp_path}/old.pem")


def test_without_verification_any_certificate_works_with_one_warning(serve, tmp_path, caplog):
    port = serve(self_signed(tmp_path, "server", "-subj /CN=other"))
    assert works(f"rediss://127.0.0.1:{port}?ssl_cert_reqs=none")
    assert works(f"rediss://127.0.0.1:{port}?ssl_cert_reqs=CERT_NONE")
    assert caplog.text.count("turns off certificate verification") == 1


def test_a_client_certificate_is_sent_from_two_files_or_one(serve, tmp_path):
    server, client = (self_signed(tmp_path, name, f"{NAMED} {CA}") for name in ("server", "client"))
    url = f"rediss://localhost:{serve(server, '--tls-ca-cert-file', str(client))}?ssl_ca_certs={server}"
    with pytest.raises(NoLiveNodeError, match="requires a client certificate"):
        works(url)
    assert works(f"{url}&ssl_certfile={client}&ssl_keyfile={tmp_path}/client.key")
    (tmp_path / "both.pem").write_text(client.read_text() + (tmp_path / "client.key").read_text())
    assert works(f"{url}&ssl_certfile={tmp_path}/both.pem")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_pem_files_work_as_windows_saves_them(encoding, serve, tmp_path):
    certificate = self_signed(tmp_path, "server", f"{NAMED} {CA}")
    port = serve(certificate, "--tls-ca-cert-file", str(certificate))

    saved = tmp_path / "saved"
    saved.mkdir()
    for name in ("server.pem", "server.key"):
        (saved / name).write_text((tmp_path / name).read_text(), encoding=encoding, newline="\r\n")

    url = f"rediss://localhost:{port}?ssl_certfile={saved}/server.pem&ssl_keyfile={saved}/server.key"
    assert works(f"{url}&ssl_ca_certs={saved}/server.pem%0D%0A")
    assert works(f"{url}&ssl_ca_path={saved}")


def test_a_misplaced_or_malformed_private_key_is_not_shown(serve, tmp_path):
    certificate = self_signed(tmp_path, "server", f"{NAMED} {CA}")
    url = f"rediss://localhost:{serve(certificate)}?cacert={certificate}&cert={certificate}"
    key = certificate.with_suffix(".key").read_text()

    with pytest.raises(ValueError, match="path of a PEM file, not its content") as raised:
        works(f"{url}&key={quote(key)}")
    assert "PRIVATE" not in str(raised.value)

    (tmp_path / "one-line.key").write_text(key.replace("\n", r"\n"))
    with pytest.raises(NoLiveNodeError, match=r"one-line\.key: invalid PEM; check its line breaks"):
        works(f"{url}&key={tmp_path}/one-line.key")


def test_a_connection_closed_during_the_handshake_is_retried(serve, tmp_path, connect):
    certificate = self_signed(tmp_path, "server", f"{NAMED} {CA}")
    with Proxy(serve(certificate)) as proxy:
        proxy.to_close = 5
        url = f"rediss://localhost:{proxy.port}?cacert={certificate}"
        with connect(url, unsigned=True, near=None, connect_timeout=60) as cache:
            cache.put("key", 1)
            proxy.to_close = 2
            assert asyncio.run(AsyncCache(cache).get("key"))[0] == 1
            assert proxy.to_close == 0


@pytest.mark.timing
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("connect_timeout", [5.0, None])
def test_a_server_100_ms_away_works_from_tasks_and_forked_workers(connect_timeout, serve, tmp_path):
    certificate = self_signed(tmp_path, "server", f"{NAMED} {CA}")
    with Proxy(serve(certificate), latency=0.1) as proxy:
        url = f"rediss://localhost:{proxy.port}?cacert={certificate}"
        with Cache.connect(url, unsigned=True, near=None, connect_timeout=connect_timeout) as cache:
            assert cache.put("key", 1)
            assert asyncio.run(AsyncCache(cache).get("key"))[0] == 1
            for get in (cache.get, lambda key: asyncio.run(AsyncCache(cache).get(key))):
                if (child := os.fork()) == 0:
                    try:
                        os._exit(0 if get("key")[0] == 1 else 1)
                    finally:
                        os._exit(2)
                assert os.waitpid(child, 0)[1] == 0
