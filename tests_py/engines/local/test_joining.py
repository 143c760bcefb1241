"""A client that joins a local fleet has its options checked against the running servers."""

import pytest

from support import outside
from support.connecting import open_local, open_url

pytestmark = outside.needs("server")


@pytest.mark.parametrize("query", ["", "?replicas=3", "?nodes=3"])
def test_quorums_may_use_the_replicas_of_the_running_fleet(query):
    with (
        open_local("shop", nodes=3, replicas=3),
        open_url(f"local://shop{query}", write_quorum=3, read_quorum=3) as joined,
    ):
        assert joined.put("key", 1, 1)
        assert joined.get("key") == (1, 1)


def test_django_asks_for_nodes_because_it_checks_settings_without_connecting():
    settings = pytest.importorskip("distributed_consistent_cache.contrib.django._settings")

    with pytest.raises(settings.ImproperlyConfigured, match="add nodes to the URL"):
        settings.shared_cache("local://shop", {"WRITE_QUORUM": 2})


@pytest.mark.parametrize("option", ["replicas", "write_quorum", "read_quorum"])
def test_error_for_too_many_replicas_names_the_layout(option):
    with pytest.raises(ValueError, match=r"from 1 to 1.*nodes=1&replicas=1.*pass nodes too"):
        open_local("shop", **{option: 3})

    with open_local("shop", nodes=3), pytest.raises(ValueError, match=r"from 1 to 2.*nodes=3&replicas=2"):
        open_local("shop", **{option: 3})
