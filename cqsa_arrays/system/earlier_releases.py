"""What earlier releases did differently. Their jobs continue and their outputs verify, unless they misread an input.

Only this module compares the version of a job with that of a release. ``docs/design/durability.md`` says how to add a
quirk.
"""

from __future__ import annotations

import re
from collections.abc import Container, Mapping
from dataclasses import asdict, dataclass

from .errors import START_OVER, StorageError

# A version, the attribute "creator" of an output, or its attribute "versions", whose first entry began it.
_RELEASE = re.compile(r'(?:cqsa_arrays |\[")?(\d{1,9})\.(\d{1,9})\.')

MARKS = {"as_before": ("ignores_unwritten_records", "ignores_implied_fills")}
"""The keys that the record of an input may have, and the quirks of reading files that each stands for.

Releases before 0.11 wrote them if they began the last pass of an earlier call, whose version the output then lacks.
"""


@dataclass(frozen=True)  # without slots, a pickle names the fields, so they can be added in any order
class Quirks:
    """The ways in which the release that began a job differs from this one.

    >>> Quirks.of_version("0.6.0").ignores_unwritten_records, Quirks.of_version("0.7.0").ignores_unwritten_records
    (True, False)
    """

    ignores_encodings: bool = False
    """It read scaled numbers and fill values as they are stored."""
    ignores_unwritten_records: bool = False
    """It read a netCDF variable that ends before its unlimited dimension without the missing records."""
    ignores_implied_fills: bool = False
    """It read xarray's missing time as data, and netCDF's default fill value too unless HDF5 had filled it in."""
    ignores_attrs_of_frames: bool = False
    """It read the fill values in the ``attrs`` of a pandas Series or DataFrame as data."""
    miscopies_coordinates: bool = False
    """Its outputs lack labels outside a valid range, and join times "after" different dates as plain numbers."""
    has_general_masks_beside_grids: bool = False
    """It stored the masks beside a window in a grid like any others, not in the forms of the diagonal kernel."""
    leaves_bounds_unmarked: bool = False
    """Its outputs do not mark cell bounds and grid mappings as coordinates."""
    is_before_0_11: bool = False
    """It accepted inputs that are now refused, and read some as they are no longer read."""
    guesses_gaps_in_xarray: bool = False
    """It read ``nodata`` and netCDF's default fill value in a variable of xarray as NaN, and ignored a valid range."""
    gives_zero_for_empty_means: bool = False
    """With a score of distances, its attention was 0 for a query without any weight."""
    ignores_doubtful_names: bool = False
    """It joined misordered dates and incomplete shards, and paired columns in files that have other names."""
    misorders_months: bool = False
    """It joined files in the order of their names, although a month came before its year, as in 12-2023."""

    @classmethod
    def of_version(cls, version: str) -> Quirks:
        """Return the quirks of the release ``version``. Text that names no version has none.

        The records of calls with several passes have had a version only since 0.6.0, so "" stands for 0.5.0.
        """
        match = _RELEASE.match(version or "0.5.0")
        if match is None:
            return NO_QUIRKS
        release = int(match[1]), int(match[2])
        return cls(
            ignores_encodings=release < (0, 2),
            ignores_unwritten_records=release < (0, 7),
            ignores_implied_fills=release < (0, 7),
            ignores_attrs_of_frames=release == (0, 7),
            miscopies_coordinates=release == (0, 7),
            has_general_masks_beside_grids=release < (0, 8),
            leaves_bounds_unmarked=release == (0, 8),
            is_before_0_11=release < (0, 11),
            guesses_gaps_in_xarray=release == (0, 11),
            gives_zero_for_empty_means=release < (0, 13),
            ignores_doubtful_names=release < (0, 13),
            misorders_months=release < (0, 14),
        )

    @classmethod
    def of_output(cls, attributes: Mapping[str, object]) -> Quirks:
        """Return the quirks of the release that began the output with these ``attributes``."""
        return cls.of_version(str(attributes.get("versions", attributes.get("creator"))))

    @classmethod
    def of_marks(cls, keys: Container[str]) -> Quirks:
        """Return the quirks that the ``MARKS`` among ``keys`` stand for."""
        names = [name for mark in MARKS if mark in keys for name in MARKS[mark]]
        return cls(**dict.fromkeys(names, True))

    @property
    def marks(self) -> dict[str, bool]:
        """The entries for the record of an input that is read with these quirks."""
        return {mark: True for mark, names in MARKS.items() if all(getattr(self, name) for name in names)}

    def __or__(self, other: Quirks) -> Quirks:
        """Return the quirks that either has."""
        return Quirks(**{name: has_it or getattr(other, name) for name, has_it in asdict(self).items()})


NO_QUIRKS = Quirks()


def misread_job_error(out: str, fault: str) -> StorageError:
    """Return the error for the unfinished job of ``out``, which has misread an input as ``fault`` says."""
    return StorageError(f"an earlier release began {out} with a reading that is wrong: {fault}. ", START_OVER)


def misread_output_error(out: str, fault: str) -> StorageError:
    """Return the error for the output ``out``, whose job has misread an input as ``fault`` says."""
    return StorageError(f"an earlier release computed {out} with a reading that is wrong: {fault}. Compute it again.")
