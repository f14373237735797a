"""What needs the HDF5 library: links, chunks, filters and new files.

These modules import h5py, which takes long. Others import them only when they open or create an HDF5 file.
"""
