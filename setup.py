"""Packaging: metadata, extras, the command and the recording of the demonstration."""

import re
from pathlib import Path

from setuptools import find_packages, setup

HERE = Path(__file__).parent
VERSION = re.search(r'__version__ = "(.+?)"', (HERE / "cqsa_arrays" / "version.py").read_text(encoding="utf-8"))[1]
PLOT = ["matplotlib>=3.10.5,<4"]
# The compiler that the tests of CUDA code need; no GPU and no other part of CUDA.
NVRTC = 'nvidia-cuda-nvrtc>=13; sys_platform != "darwin"'
# The peer of examples/denoise_volume.py.
SCIKIT_IMAGE = "scikit-image>=0.26"
# tifffile and imagecodecs number their releases by date, so they have no upper bound.
IMAGES = ["nibabel>=5.3,<6", "mrcfile>=1.5.3,<2", "tifffile>=2025.10.16", "imagecodecs>=2025.11.11"]
# joblib and distributed: what people send between processes must arrive.
DOCS = [
    "sphinx>=8", "pydata-sphinx-theme>=0.16", "myst-parser>=4", "numpydoc>=1.8", "sphinx-gallery>=0.18",
    "sphinx-design>=0.6", "sphinx-copybutton>=0.5", "sphinxcontrib-programoutput>=0.18", "latex2mathml>=3.77",
    "scipy>=1.16.1", "netCDF4>=1.7.5", "xarray>=2025.9", SCIKIT_IMAGE, *PLOT,
]  # fmt: skip
ZARR = ["zarr>=3.0.8,<4"]
# Formats that tests read, written by the libraries to which they belong.
FORMATS = [
    "anndata>=0.12", "h5netcdf>=1.4", "netCDF4>=1.7.5", "safetensors>=0.5", "tables>=3.11", "tensorstore>=0.1.79",
    "xarray>=2025.9", *ZARR,
]  # fmt: skip
DASK, RAY = ["distributed>=2026.1"], ["ray>=2.40,<3"]
TOKENIZERS = "tokenizers>=0.21,<2"
TEST = [
    "pytest>=8", "pytest-xdist>=3.5", "pytest-timeout>=2.3", "hypothesis>=6.140", "joblib>=1.4", "nbclient>=0.10",
    "ipykernel>=6.29", "psutil>=5.9", "scipy>=1.16.1", NVRTC, SCIKIT_IMAGE, TOKENIZERS, *PLOT, *FORMATS, *DASK,
    *IMAGES,
]  # fmt: skip

# Older NumPy, h5py, Numba, llvmlite and ml_dtypes have no wheels for Python 3.14.
# ml_dtypes 0.7.0 takes more than a second to import; 0.6.0 takes 10 ms.
# deflate, the binding of libdeflate, decodes gzip chunks faster than zlib, and takes 70 kB.
# threadpoolctl, a single file, keeps BLAS from starting threads beside ours; system/blas.py relies on the
# limits per thread of 3.8. psutil tells what /proc tells on Linux.
# shtab, 23 kB without dependencies, writes the scripts of "cqsa completion".
# Upper bounds exclude the next major release of each library that our code calls.
NEEDS = [
    "numpy>=2.3.2,<3", "h5py>=3.15,<4", "numba>=0.63,<1", "ml_dtypes>=0.5.3,!=0.7.0,<1", "tqdm>=4.66,<5",
    "deflate>=0.9,<1", "threadpoolctl>=3.8,<4", "llvmlite>=0.46,<1", "shtab>=1.14,<2",
    'psutil>=5.9,<9; sys_platform != "linux"',
]  # fmt: skip

setup(
    name="cqsa-arrays",
    version=VERSION,
    description="Exact attention over NumPy, CuPy and HDF5 arrays that fit neither GPU memory nor RAM",
    long_description=(HERE / "README.md").read_text(encoding="utf-8"),
    long_description_content_type="text/markdown",
    license="BSD-3-Clause",
    license_files=["LICENSE"],
    python_requires=">=3.12",
    packages=[*find_packages(include=["cqsa_arrays", "cqsa_arrays.*"]), "cqsa_arrays.data"],
    package_dir={"cqsa_arrays.data": "data"},
    package_data={"cqsa_arrays": ["py.typed", "*.pyi", "**/*.cu", "**/*.cuh"], "cqsa_arrays.data": ["*"]},
    install_requires=NEEDS,
    extras_require={
        # "ctk" brings all of CUDA but the driver. The upper bound is for system/cupy_internals.py.
        "cuda12": ["cupy-cuda12x[ctk]>=14,<15", "cuda-toolkit>=12.4"],  # the oldest compiler that is tested
        "cuda13": ["cupy-cuda13x[ctk]>=14,<15"],
        "plot": PLOT,
        "zarr": ZARR,
        "images": IMAGES,
        "dask": [*DASK, *ZARR],  # lazy inputs are written as Zarr
        "ray": RAY,
        "model": ["huggingface_hub>=0.26,<3", TOKENIZERS, *PLOT],  # for examples/language_model
        "test": TEST,
        "docs": DOCS,
        "lint": ["ruff>=0.8", "mypy>=1.13", *PLOT, *ZARR, *DASK, *IMAGES],
        "bench": ["faiss-cpu>=1.9", "scikit-learn>=1.5", "scipy>=1.16.1", "torch>=2.6", SCIKIT_IMAGE, *PLOT],
    },
    project_urls={"Method": "https://arxiv.org/abs/2604.20819"},
    entry_points={"console_scripts": ["cqsa = cqsa_arrays.cli:run_as_process"]},
    classifiers=[
        "Development Status :: 3 - Alpha",
        "Intended Audience :: Science/Research",
        "Operating System :: Microsoft :: Windows",  # under Wine: see docs/limits.md
        "Operating System :: POSIX :: Linux",
        "Environment :: GPU :: NVIDIA CUDA",
        "Programming Language :: Python :: 3 :: Only",
        "Programming Language :: Python :: 3.12",
        "Programming Language :: Python :: 3.13",
        "Programming Language :: Python :: 3.14",
        "Topic :: Scientific/Engineering",
        "Typing :: Typed",
    ],
)
