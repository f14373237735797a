"""What needs the HDF5 library: links, chunks, filters and new files."""
