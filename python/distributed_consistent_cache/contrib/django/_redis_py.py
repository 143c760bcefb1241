"""Builds a redis-py client for the servers of a cache. redis-py is optional, so import this module only on demand.

Invariant: the client has the cache's database and login, and trusts the same certificates.
"""

from __future__ import annotations

import contextlib
import ssl
from typing import TYPE_CHECKING, Any

import redis
from redis.cluster import ClusterNode
from redis.sentinel import SentinelManagedSSLConnection

from ..._base.foreign import require_private
from ..._base.options import trim
from ..._runtime.credentials import fetch_login
from ..._runtime.threads import log_raised

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from ..._core import _Deployment, _Endpoint


def make_client(
    deployment: _Deployment,
    options: Mapping[str, Any],
    *,
    has_blocking_pool: bool,
    credentials: Callable[[], object] | None,
) -> Any:
    """Return a `Redis` or a `RedisCluster`. options: arguments of its connection pool. credentials: the cache's."""
    endpoint = deployment.data_nodes[0]
    pool_class = redis.BlockingConnectionPool if has_blocking_pool else redis.ConnectionPool

    def build(*, trims_login: bool) -> Any:
        arguments = {**options, **_connection_arguments(endpoint, trims_login=trims_login)}
        if credentials is not None:
            arguments["credential_provider"] = _RotatingLogin(credentials, endpoint, is_trimmed=trims_login)

        if deployment.service is not None:
            return _sentinel_client(deployment, arguments, trims_login=trims_login)
        if deployment.is_cluster:
            return _cluster_client(deployment, arguments, pool_class)
        return redis.Redis(connection_pool=pool_class(**_address(endpoint), **arguments))

    # A password from a file may end with a newline, and only the server can tell whether that is part of it. So try
    # the trimmed login first, and then the login as it was given.
    if any(node.login(trimmed=True) != node.login(trimmed=False) for node in (endpoint, *deployment.sentinels)):
        with contextlib.suppress(redis.RedisError, redis.exceptions.RedisClusterException):
            client = build(trims_login=True)
            client.ping()
            return client

        client = build(trims_login=False)
        client.ping()
        return client

    return build(trims_login=False)


def _sentinel_client(deployment: _Deployment, arguments: dict[str, Any], *, trims_login: bool) -> Any:
    sentinel_class: Any = redis.Sentinel
    manager = sentinel_class([])
    for sentinel in deployment.sentinels:
        # Without a timeout, one silent Sentinel would hide the others.
        own_arguments = {"socket_timeout": 1, **_connection_arguments(sentinel, trims_login=trims_login)}
        pool = redis.ConnectionPool(**_address(sentinel), **own_arguments)
        manager.sentinels.append(redis.Redis(connection_pool=pool))

    endpoint = deployment.data_nodes[0]
    if endpoint.has_tls:
        arguments["connection_class"] = _tls_connection_class(endpoint, SentinelManagedSSLConnection)
    # `timeout` is the wait for a free connection. A Sentinel pool never waits, and does not take it.
    arguments.pop("timeout", None)
    return manager.master_for(deployment.service, **arguments)


def _cluster_client(deployment: _Deployment, arguments: dict[str, Any], pool_class: type) -> Any:
    node_class: Any = ClusterNode
    first, *others = (node_class(node.host, node.port) for node in deployment.data_nodes)
    host = f"[{first.host}]" if ":" in first.host else first.host

    # `RedisCluster` refuses even `db=0`. It uses the connection class and the pool class only if it is given a URL.
    if not arguments["db"]:
        del arguments["db"]
    url = f"redis://{host}:{first.port}"
    return redis.RedisCluster(url=url, startup_nodes=others, connection_pool_class=pool_class, **arguments)


def _address(endpoint: _Endpoint) -> dict[str, Any]:
    if endpoint.path is not None:
        return {"connection_class": redis.UnixDomainSocketConnection, "path": endpoint.path}
    return {"host": endpoint.host, "port": endpoint.port}


def _connection_arguments(endpoint: _Endpoint, *, trims_login: bool) -> dict[str, Any]:
    arguments: dict[str, Any] = {
        "db": endpoint.database,
        "socket_timeout": endpoint.timeout,
        "socket_connect_timeout": endpoint.connect_timeout,
    }

    if not endpoint.has_rotating_login and (login := endpoint.login(trimmed=trims_login)):
        arguments["username"], arguments["password"] = login

    if endpoint.has_tls:
        # The connection class ignores the `ssl_*` arguments. They are for packages that copy the pool's arguments to a
        # client of their own.
        arguments |= {
            "connection_class": _tls_connection_class(endpoint, redis.SSLConnection),
            "ssl_ca_certs": endpoint.ca_file,
            "ssl_ca_path": endpoint.ca_folder,
            "ssl_certfile": endpoint.certificate_file,
            "ssl_keyfile": endpoint.key_file,
            "ssl_cert_reqs": "required" if endpoint.checks_chain else "none",
            "ssl_check_hostname": endpoint.checks_hostname,
        }
    return {name: value for name, value in arguments.items() if value is not None}


class _RotatingLogin(redis.CredentialProvider):
    """Calls the credentials function for each new connection.

    The cache's last credentials may have expired: a forked child that uses only this client never refreshes them.
    """

    def __init__(self, credentials: Callable[[], object], endpoint: _Endpoint, *, is_trimmed: bool) -> None:
        self._credentials = credentials
        self._endpoint = endpoint
        self._is_trimmed = is_trimmed

    def get_credentials(self) -> tuple[str, str]:
        last_username, last_password = self._endpoint.login(trimmed=self._is_trimmed) or (None, "")
        try:
            username, password = fetch_login(self._credentials)
        except Exception:  # noqa: BLE001 - as in the cache, the last credentials may still work
            log_raised("the credentials callable raised; the raw client tries the cache's last credentials")
            return last_username or "default", last_password

        # If the callable returns only a password, use the cache's username, which then comes from the URL.
        username = username or last_username or "default"
        return (_trim(username), _trim(password)) if self._is_trimmed else (username, password)


def _trim(secret: str) -> str:
    """Remove what the cache removes: whitespace, and a byte order mark, also one that was read as Latin-1."""
    return trim(secret.removeprefix("\xef\xbb\xbf"))


def _tls_connection_class(endpoint: _Endpoint, base: type) -> type:
    """Return a connection class that checks certificates as the cache does.

    redis-py always trusts the system's CAs, and refuses the URL's host name at a node that announces an IP address.
    It has no public hook for the TLS context.
    """
    for cls in (redis.Connection, base):
        require_private(cls, "_connect", "the raw client cannot check certificates as the cache does, and was not made")

    def connect_as(connection: Any, name: str) -> ssl.SSLSocket:
        context = _tls_context(endpoint)
        plain_class: Any = redis.Connection
        return context.wrap_socket(plain_class._connect(connection), server_hostname=name)

    def connect(connection: Any) -> ssl.SSLSocket:
        *names, last_name = endpoint.certificate_names(connection.host)
        for name in names:
            with contextlib.suppress(ssl.SSLCertVerificationError):
                return connect_as(connection, name)
        return connect_as(connection, last_name)

    return type(base.__name__, (base,), {"_connect": connect})


def _tls_context(endpoint: _Endpoint) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = endpoint.checks_hostname
    context.verify_mode = ssl.CERT_REQUIRED if endpoint.checks_chain else ssl.CERT_NONE
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN

    if endpoint.trusts_system_cas:
        context.load_default_certs()
    if endpoint.ca_file or endpoint.ca_folder:
        context.load_verify_locations(endpoint.ca_file, endpoint.ca_folder)
    if endpoint.certificate_file:
        context.load_cert_chain(endpoint.certificate_file, endpoint.key_file)
    return context
