"""Convert images in the current folder, and compare the copies."""

import os

import h5py
import numpy as np

from cqsa_arrays.cli.image_conversion import convert_image, image_files
from support.command_line import run_without_trial


def copy_of(source, series=None) -> np.ndarray:
    convert_image(image_files(str(source), "copy.h5"), "copy.h5", dtype=None, series=series, overwrite=True)
    with h5py.File("copy.h5") as file:
        return file["image"][...]


def assert_same(copy: np.ndarray, expected: np.ndarray) -> None:
    np.testing.assert_array_equal(copy, expected.astype(expected.dtype.newbyteorder("=")), strict=True)


def refusal(capsys, *words) -> str:
    """Return the one line with which a conversion fails. It must leave no file."""
    before = set(os.listdir())
    done = run_without_trial(capsys, "convert", *words, "-o", "refused.h5")
    assert (done.code, done.err.count("\n"), set(os.listdir())) == (2, 1, before), done
    return done.err


def copy_and_warnings(capsys, *words) -> tuple[np.ndarray, str]:
    """Return the copy that the command makes, and what it prints to standard error."""
    done = run_without_trial(capsys, "convert", *words, "-o", "copy.npy", "--overwrite")
    assert done.code == 0, done
    return np.load("copy.npy"), done.err
