"""The TLS and login settings of other Redis backends are applied or refused, never dropped."""

import contextlib
import functools
import shutil
import ssl
import uuid
from urllib.parse import parse_qsl

import django
import pytest
from celery import Celery
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

from distributed_consistent_cache.contrib import cachelib, celery, dogpile, requests_cache
from distributed_consistent_cache.contrib.django import Cache
from distributed_consistent_cache.contrib.django._redis_options import Translation
from support import outside, servers
from support.connecting import TIMEOUT_SECONDS
from support.tls import CA, self_signed
from support.topologies import HOST, Node

redis = pytest.importorskip("redis", reason=f"{outside.LEFT_OUT} redis-py is not installed")

pytestmark = [
    pytest.mark.skipif(shutil.which("openssl") is None, reason=f"{outside.LEFT_OUT} openssl is not installed"),
]

PASSWORD, SENTINEL_PASSWORD = "data secret", "sentinel-secret"
MANAGED_TLS = redis.sentinel.SentinelManagedSSLConnection
# No test connects to it: the settings are refused first.
UNUSED = f"redis://{HOST}:1"


@pytest.fixture(scope="module", autouse=True)
def _settings():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


class Site:
    """A primary and two Sentinels. Each has a plain port and a TLS port, which requires a client certificate.

    The Sentinels have another certificate than the primary. One reports its TLS port, the other its plain port.
    """

    def __init__(self, folder, stack):
        self._folder, self._stack = folder, stack
        self.tls, self.sentinel_tls = self._identity("data"), self._identity("sentinel")
        self.primary = self._start(self.tls, password=f'"{PASSWORD}"')
        self.sentinels = {
            has_tls: self._start(
                self.sentinel_tls,
                f"sentinel monitor main {HOST} {port} 1",
                "sentinel down-after-milliseconds main 3600000",
                password=SENTINEL_PASSWORD,
                is_sentinel=True,
            )
            for has_tls, port in ((True, self.primary.tls_port), (False, self.primary.port))
        }

    def _identity(self, name):
        certificate = self_signed(self._folder, name, f"-subj /CN={name} -addext subjectAltName=IP:{HOST} {CA}")
        key = certificate.with_suffix(".key")
        return {"ssl_ca_certs": certificate, "ssl_certfile": certificate, "ssl_keyfile": key}

    def _start(self, tls, *lines, **options):
        port = servers.free_port()
        files = zip(("tls-ca-cert-file", "tls-cert-file", "tls-key-file"), tls.values(), strict=True)
        node = Node(f"tls-port {port}", *(f"{name} {path}" for name, path in files), *lines, **options)
        self._stack.callback(node.close)
        node.tls_port = port
        # Valkey opens its TLS port after its plain one, but before its first reply.
        with servers.dial(node.url, 30) as line:
            line.sendall(b"PING\r\n")
            assert line.recv(1), "the server ends at once"
        return node

    def sentinel(self, *, nodes_tls, sentinel_tls):
        """Return a Sentinel's port, and the arguments of redis-py for it."""
        node, login = self.sentinels[nodes_tls], {"password": SENTINEL_PASSWORD}
        return (node.tls_port, login | {"ssl": True, **self.sentinel_tls}) if sentinel_tls else (node.port, login)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("certificates"), stack)


def stores(location, options):
    """Return whether the Django backend can store a value."""
    cache = Cache(location, {"OPTIONS": {"prefix": f"{uuid.uuid4().hex}:", "SOCKET_TIMEOUT": 20, **options}})
    with cache.cache:
        return cache.set("key", 1) and cache.get("key") == 1


class Provider(redis.CredentialProvider):
    def get_credentials(self):
        return (PASSWORD,)


@pytest.mark.parametrize(
    "asked",
    [
        {"ssl": True},
        {"connection_class": redis.SSLConnection},
        {"connection_class": redis.SSLConnection, "ssl": False},
        {"connection_class": "redis.SSLConnection"},
    ],
)
@pytest.mark.parametrize(
    "group", [None, "CONNECTION_POOL_KWARGS", "REDIS_CLIENT_KWARGS", "CONNECTION_POOL_CLASS_KWARGS"]
)
def test_tls_is_used_wherever_it_is_asked_for(site, group, asked):
    arguments = {"password": PASSWORD, "ssl_validate_ocsp": False, **site.tls, **asked}
    assert stores(f"redis://{HOST}:{site.primary.tls_port}", {group: arguments} if group else arguments)


@pytest.mark.parametrize("nodes_tls", [True, False])
@pytest.mark.parametrize("sentinel_tls", [True, False])
def test_sentinels_and_data_nodes_have_their_own_tls_settings(site, nodes_tls, sentinel_tls):
    port, arguments = site.sentinel(nodes_tls=nodes_tls, sentinel_tls=sentinel_tls)
    pool = {"connection_class": MANAGED_TLS, **site.tls} if nodes_tls else {}
    options = {"SENTINELS": [(HOST, port)], "SENTINEL_KWARGS": arguments, "CONNECTION_POOL_KWARGS": pool}
    assert stores("redis://main/0", {"PASSWORD": PASSWORD, **options})


def test_sentinel_kwargs_apply_to_a_sentinel_url(site):
    port, arguments = site.sentinel(nodes_tls=False, sentinel_tls=True)
    assert stores(f"redis+sentinel://{HOST}:{port}/main", {"PASSWORD": PASSWORD, "SENTINEL_KWARGS": arguments})


def test_sentinels_are_verified_although_the_data_nodes_are_not(site):
    port, arguments = site.sentinel(nodes_tls=True, sentinel_tls=True)
    pool = {"connection_class": MANAGED_TLS, **site.tls, "ssl_cert_reqs": None}
    options = {"PASSWORD": PASSWORD, "SENTINELS": [(HOST, port)], "CONNECTION_POOL_KWARGS": pool}
    assert stores("redis://main/0", options | {"SENTINEL_KWARGS": arguments})
    assert not stores("redis://main/0", options | {"SENTINEL_KWARGS": arguments | {"ssl_ca_certs": None}})


@pytest.mark.parametrize(("url", "options"), [("rediss://main", {}), ("redis://main", {"ssl": True})])
def test_sentinels_keep_the_tls_of_the_data_nodes_with_a_warning_unless_overridden(url, options):
    options = {"sentinels": [(HOST, 1)], **options}
    silent, told = (Translation([url], options | {"sentinel_kwargs": given}) for given in ({}, {"ssl": False}))
    assert ("sentinel_ssl" in silent.urls[0], "reached over TLS" in silent.warnings[0]) == (False, True)
    assert ("sentinel_ssl=False" in told.urls[0], told.warnings) == (True, [])


def test_a_credential_provider_logs_in(site):
    assert stores(site.primary.url, {"CONNECTION_POOL_KWARGS": {"credential_provider": Provider()}})


def test_pool_arguments_cannot_unset_a_login_or_turn_tls_off():
    pool = {"password": None, "username": "", "ssl": False, "connection_class": None}
    (url,) = Translation([UNUSED], {"password": "a", "username": "b", "ssl": True, "connection_pool_kwargs": pool}).urls
    assert dict(parse_qsl(url.partition("?")[2])) == {"password": "a", "username": "b", "ssl": "True"}


class Pool(redis.ConnectionPool):
    """A site's class. A function that it calls might choose TLS, a login or a database."""


class Connection(redis.SSLConnection):
    pass


def with_sentinel(**arguments):
    return {"SENTINELS": [(HOST, 1)], "SENTINEL_KWARGS": arguments}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"CONNECTION_POOL_CLASS": f"{__name__}.Pool"}, "CONNECTION_POOL_CLASS would not run"),
        ({"pool_class": Pool}, "POOL_CLASS would not run"),
        ({"connection_class": "not_installed.Connection"}, "connection_class of OPTIONS would not run"),
        ({"connection_class": Connection}, "connection_class of OPTIONS would not run"),
        ({"connection_class": functools.partial(redis.SSLConnection)}, "connection_class of OPTIONS would not run"),
        ({"CONNECTION_FACTORY": "shop.Factory"}, "CONNECTION_FACTORY would not run"),
        ({"REDIS_CLIENT_CLASS": "shop.Client"}, "REDIS_CLIENT_CLASS would not run"),
        ({"ssl": True, "ssl_min_version": ssl.TLSVersion.TLSv1_3}, "ssl_min_version is not supported"),
        ({"ssl": True, "ssl_ciphers": "HIGH"}, "ssl_ciphers is not supported"),
        ({"ssl": True, "ssl_validate_ocsp_stapled": True}, "ssl_validate_ocsp_stapled is not supported"),
        ({"ssl": True, "ssl_include_verify_flags": [ssl.VERIFY_CRL_CHECK_LEAF]}, "verify_flags is not supported"),
        ({"ssl_ca_certs": "ca.pem"}, "does not use TLS"),
        ({"redis_connect_func": print}, "redis_connect_func in OPTIONS"),
        ({"credential_provider": Provider}, "must be an instance"),
        ({"credential_provider": Provider(), "credentials": print}, "exclude each other"),
        (with_sentinel(ssl=True, ssl_ciphers="HIGH"), "for the Sentinels, the option ssl_ciphers"),
        (with_sentinel(ssl_ca_certs="ca.pem"), "for the Sentinels, it has TLS options"),
        (with_sentinel(credential_provider=Provider()), "credential_provider in SENTINEL_KWARGS"),
        (with_sentinel(connection_class=Connection), "connection_class of SENTINEL_KWARGS"),
    ],
)
def test_a_setting_that_cannot_be_applied_is_refused(options, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        Cache(UNUSED, {"OPTIONS": options})


@pytest.mark.parametrize("location", [f"{UNUSED}?ssl=false", "unix:///none"])
def test_a_location_cannot_turn_tls_off(location):
    with pytest.raises(ImproperlyConfigured, match="TLS"):
        Cache(location, {"OPTIONS": {"connection_class": redis.SSLConnection}})


def test_the_connection_factory_of_the_whole_site_is_checked():
    site_wide = override_settings(DJANGO_REDIS_CONNECTION_FACTORY="shop.Factory")
    with site_wide, pytest.raises(ValueError, match="CONNECTION_FACTORY would not run"):
        Translation([UNUSED], {})


def test_a_parser_class_is_only_warned_about():
    assert Translation([UNUSED], {"parser_class": "shop.Parser"}).warnings == [
        "the option PARSER_CLASS is ignored, because redis-py is not used"
    ]


def celery_stores(url, **conf):
    app = Celery(set_as_current=False)
    app.conf.update(cache_backend_options={"prefix": f"{uuid.uuid4().hex}:", "timeout": TIMEOUT_SECONDS}, **conf)
    backend = celery.Backend(app, url)
    with backend.cache:
        backend.set("key", "value")
        return backend.get("key") == "value"


def test_celery_uses_the_tls_and_login_settings_of_its_redis_backend(site):
    tls = {"ssl_cert_reqs": ssl.CERT_REQUIRED, **site.tls}
    assert celery_stores(f"redis://{HOST}:{site.primary.tls_port}", redis_backend_use_ssl=tls, redis_password=PASSWORD)
    assert celery_stores(site.primary.url, redis_backend_credential_provider=f"{__name__}.Provider")


@pytest.mark.parametrize("sentinel_tls", [True, False])
def test_celery_uses_the_settings_of_its_sentinels(site, sentinel_tls):
    port, arguments = site.sentinel(nodes_tls=True, sentinel_tls=sentinel_tls)
    assert celery_stores(
        f"redis+sentinel://{HOST}:{port}/main",
        redis_backend_use_ssl=site.tls,
        redis_password=PASSWORD,
        result_backend_transport_options={"sentinel_kwargs": arguments},
    )


@pytest.mark.parametrize("options", [{"ssl": True}, {"password": "a"}, {"connection_class": redis.SSLConnection}])
def test_the_other_backends_refuse_the_arguments_of_redis_py(options):
    def of_dogpile(location, **arguments):
        return dogpile.Backend({"location": location, **arguments})

    for backend in (cachelib.Cache, requests_cache.Cache, of_dogpile):
        with pytest.raises(TypeError, match=next(iter(options))):
            backend(UNUSED, **options)
