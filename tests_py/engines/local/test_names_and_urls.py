"""A URL where a name is expected, and the reverse."""

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache.__main__ import main
from support import outside
from support.connecting import open_local

SERVER_URL = "unix://:sesame@/nonexistent/socket"


@outside.needs("server")
@pytest.mark.parametrize("url", ["local://shop", "local:shop", "\ufeffLOCAL://shop/?near=off\r\n"])
def test_the_url_of_a_local_cache_stands_for_its_name(url):
    with Cache.local("shop", memory="64MB", timeout="20") as by_name, open_local(url) as by_url:
        by_name.set("key", 1)

        assert by_url.get_value("key") == 1
        assert main(["local", "status", url]) == 0
        assert main(["fleet", "status", "--server", url]) == 0


@pytest.mark.parametrize(
    ("constructor", "url"), [(Cache.local, SERVER_URL), (Cache.local, "memory://"), (Cache.connect, "local://shop")]
)
def test_a_url_of_another_kind_is_referred_to_from_url(constructor, url):
    with pytest.raises(ValueError, match=r"Cache\.from_url") as raised:
        constructor(url)
    assert "sesame" not in str(raised.value)


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["local", "start", SERVER_URL], "needs a name"),
        (["local", "stop", SERVER_URL], "needs a name"),
        (["fleet", "remove", SERVER_URL], "the server's number"),
        (["snapshot", "info", SERVER_URL], "not a URL"),
        (["status", "--url", SERVER_URL], "dccache report --server"),
        (["top", "--server", SERVER_URL], "dccache status --server"),
        (["fleet", "status", "--server", "shop"], "Write local://NAME or redis://HOST"),
        (["report", "--server", "memory://"], "has no server"),
    ],
)
def test_a_command_says_what_it_takes_instead(arguments, advice, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(arguments)

    error = capsys.readouterr().err
    assert advice in error
    assert "sesame" not in error


@pytest.mark.parametrize("command", ["report", "fleet status", "top"])
def test_a_url_without_its_flag_is_referred_to_that_flag(command, capsys):
    with pytest.raises(SystemExit):
        main([*command.split(), SERVER_URL])

    errors = capsys.readouterr().err
    assert "a URL goes after --server" in errors
    assert "sesame" not in errors
