"""Explain the errors of HDF5."""

from ...system.wording import Choice, Phrase
from .. import flat


def why_not_opened(path: str, said: str) -> str | Phrase:
    """Explain why HDF5 could not open a file, from its message ``said``, and what to do."""
    if "truncated file" in said:
        return f"{path} is truncated: copy or write it again ({said})"
    if "signature not found" in said:
        return (
            f"{path} is not an HDF5 file; expected one with the data sets /q, /k and /v ({said}). If it has nothing but"
            f" elements, say which: {flat.raw.EXAMPLE}"
        )
    if "unable to lock" in said or "file locking" in said:
        return Phrase.of(
            f"{path} cannot be locked ({said}). Another program may be writing it: wait until it has finished. If no"
            " program is, or the disk has no locks, open the file without locking: ",
            Choice("locking", False, rare=True), ", or the variable HDF5_USE_FILE_LOCKING=FALSE",
        )  # fmt: skip
    if "already open for write" in said:
        return (
            f"{path} is marked as being written. Wait for the program that writes it. If that program was killed,"
            f" clear the mark with HDF5's own tool: h5clear -s {path} ({said})"
        )
    return f"{path} cannot be opened: {said}"
