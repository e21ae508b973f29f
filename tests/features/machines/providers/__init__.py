import pytest

pytest.register_assert_rewrite("tests.features.machines.providers.contract")
