"""Tests the checks of the arguments that every library's `join` has."""

from typing import Any

import pytest

from gossip.errors import SpecError
from gossip.loop.arguments import checked_upload


@pytest.mark.parametrize(("given", "cap"), [(None, ""), ("", ""), ("1 mbit/s", "1 mbit/s")])
def test_upload_cap_is_optional(given: str | None, cap: str) -> None:
    assert checked_upload(given) == cap


@pytest.mark.parametrize("given", ["fast", "0 mbit/s", 1000])
def test_bad_upload_cap_is_named_as_the_argument_of_join(given: Any) -> None:
    with pytest.raises(SpecError, match=rf"^upload={given!r}: expected a number and a unit.*above 0"):
        checked_upload(given)
