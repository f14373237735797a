"""Code that needs the HDF5 library: links, chunks, filters and new files.

These modules import h5py, which is slow to load. Other modules import them only to open or create an HDF5 file.
"""
