import pytest

from operations.deploy.machines import Machines
from support import outside


@pytest.fixture
def machines(tmp_path):
    outside.require("server")
    outside.require("sha256sum")
    started = Machines(tmp_path)
    yield started
    started.kill()
