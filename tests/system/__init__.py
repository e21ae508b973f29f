import pytest

pytest.register_assert_rewrite("tests.system.life_cycle")
