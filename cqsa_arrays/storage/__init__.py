"""Storage: reads blocks of tokens from arrays in memory, memory maps and HDF5 files, and writes outputs in place.

This package does not depend on attention. It imports h5py only when a file is opened.
"""

from .arguments.dimensions import with_dimensions
from .arguments.matching import match_arrays, match_parameters
from .arguments.parameters import as_floats, as_integers, as_whole
from .arguments.result_arrays import check_like, dlpack_importer, like
from .base.dtypes import INTEGERS, SUPPORTED, common_dtype, copy_elements, element_dtype
from .base.layout import LAYOUTS, LSE_LAYOUTS, Layout, Shape4, parse_layout
from .base.output_names import JOB_SUFFIX, PART_SUFFIX
from .base.overlap import overlaps_itself, share_elements
from .base.rawfile import RawFile
from .base.rows import Rows
from .info import FileInfo, describe
from .integrity.content import Check, full_hash, never_stop, sampled_hash
from .kinds.argument import Argument
from .kinds.describe import describe_argument
from .kinds.memory import as_array, refuse_mask
from .libraries.gpu_import import as_numpy, is_on_gpu
from .libraries.host import HostSource
from .libraries.sliced import LazyArray, is_sliced, masked_slice
from .lookup.inspection import Locking, check_locking
from .opening.disk_array import DiskArray, dataset_in
from .opening.named import dataset
from .opening.opened import OpenedFile, open_file, open_raw
from .opening.references import split_reference
from .sources.converted import converted, unconverted
from .sources.device import DeviceSource
from .sources.source import TokenSource
from .sources.stored_array import WHOLE_FILE, Output, place_of
from .writing import zarr_output
from .writing.creation import reserve
from .writing.leftovers import remove_leftover
from .writing.output import ArraySink, OutputFile, Sink, write_rows
from .writing.partfile import check_name, check_target, target_of
from .writing.synthetic import InputSpec, make_inputs
from .zarr.store import is_cheaper_to_sample, part_statuses
