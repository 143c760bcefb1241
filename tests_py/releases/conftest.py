"""Makes a failed check of a worker show the values that it compared."""

import pytest

pytest.register_assert_rewrite("releases.builds")
