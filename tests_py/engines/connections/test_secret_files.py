"""Passwords from files with a line end or a byte order mark."""

import asyncio
from urllib.parse import quote

import pytest

from distributed_consistent_cache import AsyncCache, NoLiveNodeError
from distributed_consistent_cache._runtime import credentials
from support.connecting import open_cache
from support.helpers import wait_until


@pytest.fixture
def server(start_server):
    server = start_server()
    server.ask("ACL", "SETUSER", "app", "on", ">sesame", "~*", "&*", "+@all")
    return server


def denied_logins(server):
    return sum(entry[1] for entry in server.ask("ACL", "LOG"))


@pytest.mark.parametrize("password", ["sesame\n", "sesame\r\n", "\ufeffsesame", "\xef\xbb\xbfsesame \r\n"])
def test_a_password_from_a_file_logs_in(password, server):
    with open_cache(server.url, credentials=lambda: ("app\n", password)) as cache:
        assert cache.set("key", 1)
    with open_cache(f"{server.url}?username=app&password={quote(password)}") as cache:
        assert cache.get_value("key") == 1


def test_a_password_that_really_has_a_line_end_is_sent_unchanged(server):
    server.ask("ACL", "SETUSER", "app", "resetpass", ">sesame\n")

    with open_cache(server.url, credentials=lambda: ("app", "sesame\n")) as cache:
        assert cache.set("key", 1)
    assert denied_logins(server) == 0


def test_later_connections_start_with_the_form_that_worked(server):
    with open_cache(server.url, credentials=lambda: ("app", "sesame\n"), near=None) as cache:
        for number in range(20):
            assert asyncio.run(AsyncCache(cache).set("key", number))

    assert denied_logins(server) < 5


def test_open_connections_take_a_rotated_password_with_a_line_end(server, monkeypatch):
    monkeypatch.setattr(credentials, "REFRESH_SECONDS", 0.05)
    server.ask("ACL", "SETUSER", "next", "on", ">rotated", "~*", "&*", "+@all")
    logins = [("app", "sesame\n")]

    with open_cache(server.url, credentials=lambda: logins[-1], near=None) as cache:
        logins.append(("next", "rotated\n"))
        wait_until(lambda: cache.set("key", 1) and b"user=app" not in server.ask("CLIENT", "LIST"))


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_a_password_in_utf16_names_the_cause_but_not_the_password(encoding, server):
    content = "sesame\r\n".encode(encoding)

    with pytest.raises((ValueError, NoLiveNodeError), match="UTF-16") as raised:
        open_cache(server.url, credentials=lambda: ("app", content.decode()))
    assert "sesame" not in repr(raised.value).replace(r"\x00", "")
