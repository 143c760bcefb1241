"""The report estimates the memory of the keys that hold no value of the user's."""

import pytest


def test_hidden_keys_are_counted_by_kind_and_sized_like_the_server_does(server, connect, report, dccache):
    cache = connect(server.url)
    cache.put_many({f"row:{number}": "x" * 500 for number in range(1000)})
    cache.remove_many([f"gone:{number}" for number in range(1000)])
    cache.clear_tags(map(str, range(1000)))
    connect(server.url, prefix="other:").clear_tags(map(str, range(1000)))

    found = report(server.url, "--prefix", "shop:")
    hidden = found["hidden_keys"]
    assert hidden["kinds"]["deletes"]["keys"] == pytest.approx(1000, rel=0.35)
    assert hidden["kinds"]["generation_keys"]["keys"] == pytest.approx(1000, rel=0.35)

    # MEMORY USAGE leaves out the tables of keys and TTLs.
    least = 1000 * sum(server.ask("MEMORY", "USAGE", name) for name in ("shop:gone:500", "shop:dcc:tag:500"))
    assert 0.7 * least < hidden["bytes"] < 2 * least
    assert hidden["memory_share"] == hidden["bytes"] / found["servers"][0]["bytes_used"]
    assert "tombstones and delete records" in dccache("report", "--server", server.url, "--prefix", "shop:")


def test_report_names_the_commands_that_the_estimate_needs(server, connect, report, dccache):
    connect(server.url).put("row", 1)
    server.ask("ACL", "SETUSER", "default", "-randomkey")

    assert report(server.url, "--prefix", "shop:")["hidden_keys"] is None
    assert "needs DBSIZE and RANDOMKEY" in dccache("report", "--server", server.url, "--prefix", "shop:")
