"""The backends that these tests run on."""

import pytest


@pytest.fixture(params=[0, 1, 2], ids=["in-process", "single", "fleet"])
def url(request):
    """The URL of an empty cache on each kind of backend."""
    if request.param == 0:
        return "memory://?nodes=3"

    start_server = request.getfixturevalue("start_server")
    return ",".join(start_server().url for _ in range(request.param))
