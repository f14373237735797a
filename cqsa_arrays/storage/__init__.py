"""Storage: reads blocks of tokens from arrays in memory, memory maps and HDF5 files, and writes outputs in place.

This package does not depend on attention. It imports h5py only when a file is opened.
"""

from .converted import converted, unconverted
from .disk_array import DiskArray, dataset_in
from .dtypes import INTEGERS, SUPPORTED, common_dtype, copy_elements, element_dtype
from .integrity.content import Check, full_hash, never_stop, sampled_hash
from .layout import LAYOUTS, LSE_LAYOUTS, Layout, Shape4, parse_layout
from .libraries.device import DeviceSource
from .libraries.gpu_import import as_numpy, is_on_gpu
from .libraries.host import HostSource
from .libraries.overlap import overlaps_itself, share_elements
from .libraries.result_arrays import check_like, dlpack_importer, like
from .libraries.sliced import LazyArray, is_sliced, masked_slice
from .metadata.dimensions import file_dimensions, with_dimensions
from .metadata.matching import match_arrays, match_parameters
from .opening.adapters import MatchedArray, as_array, as_source, check_comparable, check_open, refuse_mask
from .opening.info import FileInfo, describe
from .opening.inspection import Locking, check_locking
from .opening.named import dataset
from .opening.opened import OpenedFile, open_file, open_raw
from .opening.parameters import as_floats, as_integers, as_whole, read_whole
from .opening.references import split_reference
from .rawfile import RawFile
from .rows import Rows
from .source import TokenSource
from .stored_array import WHOLE_FILE, Output, place_of
from .writing.creation import reserve
from .writing.leftovers import remove_leftover
from .writing.names import JOB_SUFFIX, PART_SUFFIX
from .writing.output import ArraySink, OutputFile, Sink, write_rows
from .writing.partfile import check_name, check_target, target_of
from .writing.synthetic import InputSpec, make_inputs
from .zarr import output as zarr_output
from .zarr.store import is_cheaper_to_sample, part_statuses
