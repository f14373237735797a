"""Versions are ordered as numbers: as text, 0.10.0 would come before every release."""

import pytest

from cqsa_arrays.system.earlier_releases import NO_QUIRKS, Quirks


@pytest.mark.parametrize("version", ["0.14.0", "0.70.0", "0.80.1", "0.100.0", "1.0.0", "10.1.0"])
def test_later_versions_have_no_quirks_of_earlier_ones(version):
    assert Quirks.of_version(version) == NO_QUIRKS
    assert Quirks.of_output({"creator": f"cqsa_arrays {version}"}) == NO_QUIRKS


def test_an_output_has_the_quirks_of_its_first_version_not_of_the_first_in_the_alphabet():
    assert Quirks.of_output({"versions": '["0.8.0", "0.10.0"]'}) == Quirks.of_version("0.8.0") != NO_QUIRKS
