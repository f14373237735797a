"""How many random problems a property is tried on."""

from hypothesis import settings

# ``max_examples`` of the profile "campaign" of ``conftest.py``, which runs all of them.
ALL = 100


def examples(count: int) -> settings:
    """Settings for ``count`` problems in a campaign, and for two fifths of them, always the same, in other runs."""
    return settings(max_examples=max(5, count * settings.default.max_examples // ALL))
