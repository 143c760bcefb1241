"""Makes a failed check of a fixture show the values that it compared."""

import pytest

pytest.register_assert_rewrite("compat.sample_data")
