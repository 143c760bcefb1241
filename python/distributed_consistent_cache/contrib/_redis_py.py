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

if TYPE_CHECKING:
    from collections.abc import Mapping

    from .._core import _Deployment, _Endpoint


def make_client(deployment: _Deployment, options: Mapping[str, Any], *, has_blocking_pool: bool) -> Any:
    """Return a `Redis` or a `RedisCluster`. options: arguments of its connection pool."""
    endpoint = deployment.data_nodes[0]
    pool_class = redis.BlockingConnectionPool if has_blocking_pool else redis.ConnectionPool

    def build(*, trims_login: bool) -> Any:
        arguments = {**options, **_connection_arguments(endpoint, trims_login=trims_login)}
        if deployment.service is not None:
            return _sentinel_client(deployment, arguments, trims_login=trims_login)
        if deployment.is_cluster:
            return _cluster_client(deployment, arguments, pool_class)
        return redis.Redis(connection_pool=pool_class(**_address(endpoint), **arguments))

    # A password from a file may end with a newline, and only the server can tell whether that is part of it.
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
    # Its pool never waits for a free connection.
    arguments.pop("timeout", None)
    return manager.master_for(deployment.service, **arguments)


def _cluster_client(deployment: _Deployment, arguments: dict[str, Any], pool_class: type) -> Any:
    node_class: Any = ClusterNode
    first, *others = (node_class(node.host, node.port) for node in deployment.data_nodes)
    host = f"[{first.host}]" if ":" in first.host else first.host

    # It refuses any `db`, and uses the two classes only if it is given a URL.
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

    if endpoint.has_rotating_login:
        arguments["credential_provider"] = _RotatingLogin(endpoint, is_trimmed=trims_login)
    elif login := endpoint.login(trimmed=trims_login):
        arguments["username"], arguments["password"] = login

    if endpoint.has_tls:
        # The class does not need the other arguments, but some packages copy them to a client of their own.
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
    """Gives each new connection the credentials that the cache has fetched last."""

    def __init__(self, endpoint: _Endpoint, *, is_trimmed: bool) -> None:
        self._endpoint = endpoint
        self._is_trimmed = is_trimmed

    def get_credentials(self) -> tuple[str, str]:
        username, password = self._endpoint.login(trimmed=self._is_trimmed) or (None, "")
        return username or "default", password


def _tls_connection_class(endpoint: _Endpoint, base: type) -> type:
    """Return a connection class that checks certificates as the cache does.

    redis-py always trusts the system's CAs, and refuses the URL's host name at a node that announces an IP address.
    """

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
