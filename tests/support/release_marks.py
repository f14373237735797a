"""Choose the releases whose long sweeps of stored jobs the short run of CI keeps."""

import pytest

NEWEST = "6cca8afd"  # of those whose jobs are all stored
# The releases that introduced the job formats 1, 3, 4, 5, 6 and 7.
FIRST_OF_A_FORMAT = ("dc534db", "2f2028e", "68f75de", "9495188", "07f6aac", "28958d4d")


def marks_of(release):
    """Mark all other releases as slow, so that a new release does not lengthen the short run."""
    return () if release == NEWEST or release in FIRST_OF_A_FORMAT else pytest.mark.slow


def by_release(*releases):
    return pytest.mark.parametrize("release", [pytest.param(release, marks=marks_of(release)) for release in releases])
